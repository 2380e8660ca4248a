"""Replay Raft logs and select the replica of each Region, without a running cluster."""
