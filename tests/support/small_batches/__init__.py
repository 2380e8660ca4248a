"""Shrink bkctl's batch sizes in all processes, so that small data crosses every boundary."""
