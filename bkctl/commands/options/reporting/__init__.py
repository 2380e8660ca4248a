"""Options for a command's output, its log and its hooks."""
