"""TiDB's meta keys, table definitions, ID counters and DDL jobs."""
