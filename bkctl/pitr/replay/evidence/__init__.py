"""Finds the signs that a log lacks rows."""
