"""Check TiDB's rows against their schemas, indexes and ID counters, without a cluster."""
