"""Restores statistics and TTL, and writes the SQL for the other settings of tables."""
