"""Store backups in Amazon S3 and compatible object stores."""
