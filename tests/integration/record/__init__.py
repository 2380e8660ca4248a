"""Record the data in `examples/real` on real clusters; `make real-data` runs this."""
