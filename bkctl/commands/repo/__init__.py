"""The commands that maintain a repository."""
