"""Writes row changes as JSON lines, CSV or Parquet."""
