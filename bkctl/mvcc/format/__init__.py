"""TiKV's encodings of keys, write records, locks and RawKV values."""
