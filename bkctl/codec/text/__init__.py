"""Parses and formats the text that people write and read."""
