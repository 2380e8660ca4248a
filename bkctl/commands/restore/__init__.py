"""The command that restores backups."""
