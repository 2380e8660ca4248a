"""Recover what the files of a store hold, where its MANIFEST or their own indexes do not say."""
