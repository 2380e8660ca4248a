"""The commands that list and revert row changes."""
