"""Find or rebuild the list of files of a store whose CURRENT file or MANIFEST is corrupt."""
