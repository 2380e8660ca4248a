"""Ingest a backup into a running cluster (`--pd`)."""
