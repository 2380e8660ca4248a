"""Back up RawKV ranges like TiKV's `backup_raw`, and detect unchanged ranges by their digests.

Files of key-value pairs without timestamps are limited to 16 MiB, because a later incremental
backup rewrites an entire file if any of its pairs has changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.errors import LowSpaceError
from bkctl.mvcc.entries.raw_digest import ContentHash
from bkctl.mvcc.scan.changed_scan import ChangedRawScanner
from bkctl.mvcc.scan.raw_scan import RawScanner
from bkctl.regions.plan import BackupRange
from bkctl.repository.read.chain_records import ChainScan
from bkctl.source.worker.commit_times import CommitTimes
from bkctl.source.worker.messages import ScanTask
from bkctl.source.worker.sst_pair_writer import RawWriter
from bkctl.source.worker.uploader import PendingFile, Saver
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.store.db.database import Database

PLAIN_FILE_SIZE = 16 << 20

Advance = Callable[[int, int], None]


def is_unchanged(task: ScanTask, brange: BackupRange, database: Database, advance: Advance) -> bool:
    """Return whether a range's key-value pairs match the base backup's digest, if there is one.

    Raise the same errors as `backup_raw`.
    """
    if not brange.content:
        return False
    scanner = _scanner(task, brange, database)
    content = ContentHash(task.content_key)
    while (batch := scanner.scan_batch()) is not None:
        advance(0, 0)
        content.add(*batch)
    return content.digest() == brange.content


def backup_raw(
    task: ScanTask,
    brange: BackupRange,
    database: Database,
    saver: Saver,
    advance: Advance,
    scan_base: Callable[[str, bytes, bytes], ChainScan],
) -> tuple[list[PendingFile], int]:
    """Back up a RawKV key range, and return its SST files and the newest timestamp seen.

    The files cover the range without gaps; an empty range has none. The timestamp is 0 for data
    without timestamps. `scan_base` returns the base backup's records for comparison. `advance` is a
    progress callback, which raises to cancel the scan.

    Raise CorruptionError, StorageError, or any error of `advance`.
    """
    scanner: RawScanner | ChangedRawScanner = _scanner(task, brange, database)
    bounds = brange.data_start_key, brange.data_end_key
    if brange.is_compared:
        base = scan_base(task.family, *bounds)
        scanner = ChangedRawScanner(database, task.family, *bounds, task.raw_layout, base)
    is_plain = has_plain_keys(task.is_raw, task.api_version)
    limit = min(PLAIN_FILE_SIZE, task.sst.max_size) if is_plain else None
    times = None if is_plain else CommitTimes(task, brange, [bounds] if brange.is_compared else [])
    writer = RawWriter(task, saver, brange, brange.raw_start_key, times)
    files: list[PendingFile] = []
    kvs = plain_bytes = 0
    try:
        while (batch := scanner.scan_batch()) is not None:
            advance(kvs + writer.total_kvs, plain_bytes + writer.total_bytes)
            if times is not None:
                times.expect([batch[0]])
            for keys, values in _pieces(*batch, limit):
                if limit is not None and writer.total_bytes >= limit:
                    cut = keys[0][1:]
                    kvs, plain_bytes = kvs + writer.total_kvs, plain_bytes + writer.total_bytes
                    files += writer.save(cut)
                    writer = RawWriter(task, saver, brange, cut, times)
                writer.write(keys, values)
        return [*files, *writer.save(brange.raw_end_key)], scanner.newest_ts
    except BaseException as e:
        writer.abandon()
        if isinstance(e, LowSpaceError):
            saver.discard(files)
        raise


def _scanner(task: ScanTask, brange: BackupRange, database: Database) -> RawScanner:
    layout = task.raw_layout
    if brange.takes_all:
        layout = replace(layout, start_ts=0)
    return RawScanner(database, task.family, brange.data_start_key, brange.data_end_key, layout)


def _pieces(
    keys: ByteStrings, values: ByteStrings, limit: int | None
) -> Iterator[tuple[ByteStrings, ByteStrings]]:
    """Split a batch into pieces of about `limit` bytes, with at least one record each."""
    if limit is None:
        yield keys, values
        return
    ends = np.cumsum(keys.lengths + values.lengths)
    first, before = 0, 0
    while first < len(keys):
        stop = int(np.searchsorted(ends, before + limit)) + 1
        yield keys.slice(first, stop), values.slice(first, stop)
        first = min(stop, len(keys))
        before = int(ends[first - 1])
