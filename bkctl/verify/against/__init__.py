"""Compare a backup or a chain with stores (`verify --against`)."""
