"""Reads and writes TiDB's data formats: table keys, meta keys, rows and table filters."""
