"""Restore tables under new IDs into a running TiDB (`--tidb`)."""
