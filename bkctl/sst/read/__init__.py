"""Read SST files, record by record or in vectorized batches."""
