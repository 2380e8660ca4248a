"""RocksDB's MANIFEST and write-ahead log (WAL) formats."""
