"""What runs around every command: reporting, hooks, signals and exit codes."""
