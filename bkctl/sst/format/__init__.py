"""The parts of RocksDB's block-based table format: footer, blocks, index and properties."""
