"""Reset keys of a running cluster to their state in a backup (`--as-new`)."""
