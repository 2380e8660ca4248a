"""Reads the versions of keys from stores, a running cluster, a log backup or backups."""
