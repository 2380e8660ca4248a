"""Examine TiKV stores, and find the backup options that save the most of their data."""
