"""The commands that take backups: backup, seal and ranges."""
