"""Store backups in Azure Blob Storage."""
