"""Scan and look up records in the SST files of a store snapshot."""
