"""Validate the records of backup files, and determine the keys that corruption affects."""
