"""Runs code in other processes."""
