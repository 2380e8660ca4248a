"""Parses and replays Raft Engine's log batches."""
