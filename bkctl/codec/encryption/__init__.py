"""Encrypts and authenticates files."""
