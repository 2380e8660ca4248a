"""Scan a key range as of a timestamp, and resolve the locks in it."""
