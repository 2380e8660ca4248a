"""Makes a restored cluster usable for TiDB."""
