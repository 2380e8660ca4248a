"""Judge what the backups of a repository can restore."""
