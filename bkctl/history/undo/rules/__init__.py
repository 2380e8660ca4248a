"""Keeps the reverted rows valid under the constraints and settings of their tables."""
