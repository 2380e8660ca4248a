"""Options for stored data: the repository, a log backup, and their files and keys."""
