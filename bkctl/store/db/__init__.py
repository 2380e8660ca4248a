"""Read an open store snapshot as a database."""
