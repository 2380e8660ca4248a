"""Operate on existing backups: verify, compare, merge, copy and download them."""
