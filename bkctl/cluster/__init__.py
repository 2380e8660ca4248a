"""Combines several stores into one backup source, using Raft log replay and replica selection."""
