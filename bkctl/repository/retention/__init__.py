"""Decide which backups to keep, and remove the others."""
