"""Selects the tables, and creates them and their foreign keys in TiDB."""
