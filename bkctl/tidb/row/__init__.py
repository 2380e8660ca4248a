"""TiDB's row formats and datum encodings."""
