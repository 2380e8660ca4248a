"""Check the metadata and the files of one backup."""
