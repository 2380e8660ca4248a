"""The directory of one backup, and bkctl's own files in it."""
