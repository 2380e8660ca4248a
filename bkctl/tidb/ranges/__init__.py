"""Translates key ranges into the rows of TiDB tables, with SQL conditions that select them."""
