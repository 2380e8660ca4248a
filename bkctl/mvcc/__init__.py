"""Interprets TiKV's MVCC data: keys, write records, locks and snapshot visibility."""
