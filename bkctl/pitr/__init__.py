"""Point-in-time recovery: read the log backups of br, and replay them on top of a backup."""
