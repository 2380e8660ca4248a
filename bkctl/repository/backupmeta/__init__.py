"""br's backup metadata format."""
