"""Move rows and index entries to a table with other IDs or another name."""
