"""Writes the rows and indexes of the restored tables, and compares them with the backup."""
