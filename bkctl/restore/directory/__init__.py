"""Restore a backup into a RocksDB directory (`--to`)."""
