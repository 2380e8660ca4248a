"""Compares a base backup plus a log with later backups."""
