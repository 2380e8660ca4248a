"""Build the RocksDB options used to open store snapshots."""

from __future__ import annotations

from rocksdict import BlockBasedOptions, Cache, Options

_OPEN_FILES = 64
_BLOCK_CACHE = 8 << 20


def rocksdb_options(*, is_direct: bool = False) -> Options:
    """Return RocksDB options that keep memory use bounded regardless of the number of SST files.

    With `is_direct`, SST files are read with O_DIRECT, which bypasses the page cache.
    """
    options = Options(raw_mode=True)
    # RocksDB takes a failed lookup of CURRENT for its absence, and would open an empty store.
    options.create_if_missing(False)
    options.set_use_direct_reads(is_direct)
    table = BlockBasedOptions()
    table.set_block_cache(Cache(_BLOCK_CACHE))
    table.set_cache_index_and_filter_blocks(True)
    options.set_block_based_table_factory(table)
    # Bounded, so that memory does not grow with the number of files.
    options.set_max_open_files(_OPEN_FILES)
    # Few files are opened at the start, yet each column family would use sixteen threads for it.
    options.set_max_file_opening_threads(1)
    options.set_skip_stats_update_on_db_open(True)
    return options
