"""Handles local files safely: permissions, atomic replacement, removal and size-limited reads."""
