"""Describe the br log backups in a repository."""
