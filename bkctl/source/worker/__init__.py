"""Scan a key range and write its files in a worker process, for backup, merge and export."""
