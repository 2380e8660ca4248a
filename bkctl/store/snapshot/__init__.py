"""Create a private, consistent snapshot of a store directory that may be in use."""
