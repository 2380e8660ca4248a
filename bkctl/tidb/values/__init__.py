"""Decode, format and encode the values of columns."""
