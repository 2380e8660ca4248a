"""Record the state of a store, and detect that it was later replaced with an older copy."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from operator import attrgetter
from typing import TYPE_CHECKING

import numpy as np
from msgspec.structs import replace

from bkctl.errors import BkctlError
from bkctl.store.format.version_state import FAMILY, Newest
from bkctl.store.open_store import Source
from bkctl.store.scan.decoded_blocks import KIND_BITS

if TYPE_CHECKING:
    from bkctl.codec.strings import U64
    from bkctl.sst.read.batch_decoder import Columns
    from bkctl.store.format.manifest import LiveFile
    from bkctl.store.format.version_state import Lineage

_READ_CHUNK_BYTES = 4 << 20


def capture_lineage(source: Source) -> Lineage:
    """Record a store's state and its newest record."""
    base_lineage = source.lineage
    files_from_wal = [
        f for f in source.live_files() if f.family == FAMILY and f.number not in base_lineage.files
    ]
    base_lineage = base_lineage.for_report()
    if not files_from_wal:
        return replace(base_lineage, newest=Newest())
    file = max(files_from_wal, key=attrgetter("largest_sequence"))
    try:
        found = (
            _find_by_sequence(columns, file.largest_sequence)
            for columns in _read_record_batches(source, file)
        )
        return replace(base_lineage, newest=next(filter(None, found), None))
    except BkctlError:
        return base_lineage  # the scan will report the corrupt file


def was_replaced_with_older_copy(source: Source, base_lineage: Lineage) -> bool:
    """Return True if the store has provably been rolled back, such as by restoring a disk snapshot.

    The store is compared with `base_lineage`, its RocksDB state as an earlier backup run recorded
    it. That record need not list the SST files. A rollback can be detected even if the store has
    received new writes since.
    """
    current, newest = source.lineage, base_lineage.newest or Newest()
    if current.last_sequence < base_lineage.last_sequence:
        return True
    if current.manifest == base_lineage.manifest and source.moves_since(base_lineage) is None:
        return True
    flushed = [
        file
        for file in source.live_files()
        if file.family == FAMILY and not file.level and file.largest_sequence >= newest.sequence
    ]
    if not newest.sequence or not flushed:
        return False  # the newest recorded record may have been compacted away
    has_older = False
    for columns in _read_record_batches(source, min(flushed, key=attrgetter("largest_sequence"))):
        if (found := _find_by_sequence(columns, newest.sequence)) is not None:
            return found != newest
        has_older = has_older or bool((_sequence_numbers(columns) < newest.sequence).any())
    return has_older


def _read_record_batches(source: Source, file: LiveFile) -> Iterator[Columns]:
    """Yield the records of an SST file in batches."""
    # Imported here because they load NumPy, which a backup without a base does not need.
    from bkctl.store.scan.decoded_blocks import records
    from bkctl.store.scan.table_cache import SstTable

    table = SstTable(source.open_live(file), file)
    try:
        first = 0
        while first < len(table):
            blocks = table.read(first, len(table), _READ_CHUNK_BYTES)
            first += len(blocks)
            yield records([blocks])
    finally:
        table.close()


def _find_by_sequence(columns: Columns, sequence: int) -> Newest | None:
    """Find the record with a RocksDB sequence number in a batch of SST records.

    Return its sequence number and the CRC of its key, or None if the batch has no such record.
    """
    rows = (_sequence_numbers(columns) == sequence).nonzero()[0]
    return Newest(sequence, zlib.crc32(columns.keys[int(rows[0])])) if len(rows) else None


def _sequence_numbers(columns: Columns) -> U64:
    sequences: U64 = columns.trailers >> np.uint64(KIND_BITS)
    return sequences
