"""Scan the planned ranges on the workers, and retry those that fail."""
