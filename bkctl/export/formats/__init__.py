"""Encode rows as Arrow arrays, CSV or SQL."""
