"""Write, read and validate RocksDB SST files."""
