"""Read a store's Raft log from Raft Engine or from RocksDB."""
