"""Repository locks, which prevent conflicting runs from writing at the same time."""
