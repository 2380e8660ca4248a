"""Hand key ranges to workers and collect the results, for backup, merge and export."""
