"""Download and check the files of backups."""
