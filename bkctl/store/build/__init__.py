"""Create a RocksDB directory from SST files."""
