"""Export the tables of stores or backups as Parquet, CSV or SQL files."""
