"""The commands that get data out of backups: restore and export."""
