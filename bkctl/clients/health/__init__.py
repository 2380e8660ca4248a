"""Find the stores and Regions that cannot serve."""
