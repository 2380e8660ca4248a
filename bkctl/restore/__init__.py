"""Restores backups into a RocksDB directory, a running TiKV cluster or a running TiDB."""
