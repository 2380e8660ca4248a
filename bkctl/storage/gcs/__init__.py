"""Store backups in Google Cloud Storage."""
