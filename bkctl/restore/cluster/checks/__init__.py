"""Finds out whether a cluster can take a backup without harm."""
