"""Read and write keys and resolve locks, as TiKV's clients do."""
