"""Provide the reporting, hooks, signal handling and exit codes that commands share."""
