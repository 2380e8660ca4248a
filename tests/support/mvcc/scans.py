"""Run an MVCC snapshot scan."""

from __future__ import annotations

from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.entries.entry_batch import account_long
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, split_versioned
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.store.db.open_database import open_database
from bkctl.store.open_store import Source


def scan(
    source: Source, start_ts: int, end_ts: int
) -> tuple[list[tuple[bytes, int]], Accounting, int]:
    """Scan a store; return its (raw key, commit_ts) pairs, totals and default CF value count."""
    database = open_database(source.db_dir, source.path)
    scanner = EntryScanner(database, DATA_PREFIX, DATA_END, start_ts, end_ts)
    writes, defaults = Accounting(), Accounting()
    emitted: list[tuple[bytes, int]] = []
    while (batch := scanner.scan_entries()) is not None:
        assert batch.size <= 1024
        for segment in batch.segments:
            emitted += map(split_versioned, segment.keys.tolist())
            segment.account(writes)
            for keys, values in scanner.long_values.fetch(segment.default_keys):
                account_long(defaults, keys, values)
    del scanner
    database.close()
    long_values = defaults.total_kvs
    writes.merge(defaults)
    return emitted, writes, long_values
