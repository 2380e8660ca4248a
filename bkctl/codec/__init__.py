"""Encode and decode low-level formats: memcomparable keys, varints, checksums, timestamps."""
