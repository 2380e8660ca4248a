"""Measure backup against other tools, and the other commands against backup (`bkctl bench`)."""
