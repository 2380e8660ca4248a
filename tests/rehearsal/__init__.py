"""The tutorial's schedule, with the counts of a large cluster but tiny rows."""
