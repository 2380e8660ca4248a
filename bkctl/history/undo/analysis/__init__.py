"""Finds out what the selected transactions did to rows, columns and tables."""
