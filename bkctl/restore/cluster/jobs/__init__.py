"""Runs the jobs of a restore in workers, here or on the hosts."""
