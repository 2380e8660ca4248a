"""Manage a repository of backups: metadata, listing, backup chains, retention and locks."""
