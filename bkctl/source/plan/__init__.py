"""Turn Regions into the key ranges to back up."""
