"""Manages worker processes, signals, temporary files and the progress events of jobs."""
