"""Read keys, rows and table schemas from a backup chain."""
