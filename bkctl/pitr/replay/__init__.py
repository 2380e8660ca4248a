"""Replay a br log backup on top of a backup chain, for reads as of any point in time."""
