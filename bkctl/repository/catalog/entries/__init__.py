"""Summarize one directory of a repository."""
