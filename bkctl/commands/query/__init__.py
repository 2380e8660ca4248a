"""The commands that only read and print."""
