"""The entries that a scan yields, and their counts, checksums, digests and SST properties."""
