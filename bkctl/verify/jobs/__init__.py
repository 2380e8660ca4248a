"""Run checks of files and comparisons in worker processes, locally or on other hosts."""
