"""TiDB's accounts: read them from the privilege tables, select them, and write them as SQL."""
