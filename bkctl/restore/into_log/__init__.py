"""Leaves the files that a restore ingests in the storage of a log backup task, as br does."""
