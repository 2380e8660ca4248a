"""Verify the integrity of backups, and compare them with stores."""
