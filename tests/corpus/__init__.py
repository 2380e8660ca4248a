"""Replays the SQL tests of a TiDB checkout, and lets TiDB judge what bkctl writes back."""
