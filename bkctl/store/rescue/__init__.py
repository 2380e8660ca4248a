"""Recover a store's data when its MANIFEST or the indexes of its SST files are corrupt."""
