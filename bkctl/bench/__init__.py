"""Measure backup speed against other tools (`bkctl bench`)."""
