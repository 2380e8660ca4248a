"""Select the base of an incremental backup, detect changes, and hold back GC."""
