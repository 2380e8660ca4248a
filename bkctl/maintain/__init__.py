"""Merge, copy and download existing backups."""
