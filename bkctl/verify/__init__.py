"""Check backups: their files, their data against stores, and the rows against their indexes."""
