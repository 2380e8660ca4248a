"""Split Regions, and ingest SST files into them."""
