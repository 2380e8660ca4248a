"""Read a TiKV store's RocksDB without modifying it, using scans that never end early silently."""
