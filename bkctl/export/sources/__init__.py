"""Read the rows to export from stores or from a backup chain."""
