"""Retry the ranges that have failed: `loop` repeats, and `by_cause` chooses the remedy."""
