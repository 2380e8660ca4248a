"""The command that checks backups."""
