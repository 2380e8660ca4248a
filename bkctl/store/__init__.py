"""Read the RocksDB database of a TiKV store without modifying it.

A scan that cannot read all of its data raises an error instead of returning a partial result.
"""
