"""Detect corruption in SST files, and read what remains of a corrupt file."""
