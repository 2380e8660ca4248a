"""Find the keys whose changes since the base backup can be detected by commit timestamp alone.

All other keys are compared with the base backup. Timestamps are sufficient if:

1. GC has not passed the base's end timestamp, or no compaction could have removed anything.
2. The base backup has no missing writes up to its end timestamp.
3. The store has received no changes with older timestamps since (imports, deleted ranges).
4. The store was not replaced with an older copy of itself.

The last two are checked against the store state recorded with the base backup
(`bkctl.store.format.version_state`). All SST files of that state must still exist, because a
compaction leaves no trace of deletes. New files must be small enough to inspect. A new record with
an old commit timestamp disqualifies its key, and so does a RocksDB delete. So does a default CF
file that was ingested over the key. The record that was newest at the base backup must still exist
with the same sequence number.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import BkctlError, CorruptionError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import TS_SIZE, decode_data_key
from bkctl.mvcc.format.version_batch import decode_timestamps
from bkctl.sst.format.properties import EXTERNAL_VERSION
from bkctl.sst.read.reader import RANGE_DELETIONS, SstReader
from bkctl.store.format.ingest_history import StoreMark
from bkctl.store.format.manifest import outline
from bkctl.store.format.version_state import FAMILY, Newest
from bkctl.store.open_store import Source
from bkctl.store.scan.decoded_blocks import KIND_BITS

if TYPE_CHECKING:
    from bkctl.codec.strings import U64
    from bkctl.raft.stores import Stores
    from bkctl.source.model.base import BaseBackup
    from bkctl.sst.read.batch_decoder import Columns
    from bkctl.store.format.manifest import LiveFile
    from bkctl.store.format.version_state import Lineage, Span

_NEW_BYTES_RATIO = 4  # new files are inspected only if they hold at most 1/4 of the bytes
_MAX_SEPARATE_SPANS = 1000


class TimestampEligibility(Struct, frozen=True):
    """The keys whose changes an incremental backup can find by commit timestamp alone.

    `keys` are raw user keys. `reason` explains why the other keys must be compared with the base
    backup. It is empty if that is the normal method for these stores.
    """

    keys: KeySet
    reason: str = ""


RAWKV_INELIGIBLE = TimestampEligibility(
    NO_KEYS, "RawKV timestamps do not show when key-value pairs were written to the store"
)


def find_timestamp_eligible_keys(
    base: BaseBackup, stores: Stores, gc_risk: str
) -> TimestampEligibility:
    """Return the keys of the base backup whose changes can be found by commit timestamp.

    `gc_risk` is the reason why GC may have removed changes since the base, or "" if it cannot have.
    """
    source = stores.first
    lineage_by_store = {each.store_id: each.lineage for each in base.lineages}
    base_lineage = lineage_by_store.get(source.ident.store_id)
    is_several = len(stores.sources) > 1 or stores.ident != source.ident
    if is_several or not isinstance(source, Source) or base_lineage is None:
        return TimestampEligibility(NO_KEYS, gc_risk)
    if gc_risk and source.moves_since(base_lineage) is None:
        return TimestampEligibility(NO_KEYS, gc_risk)  # files may have been added and removed since
    backdated = _find_backdated_keys(source, base_lineage, base.start_ts)
    if backdated is None:
        return TimestampEligibility(
            NO_KEYS,
            gc_risk
            or (
                "much of the store was rewritten since the base backup, or it was replaced with "
                "an older copy"
            ),
        )
    reason = (
        "rows were imported with older timestamps, or removed without a delete record"
        if backdated
        else ""
    )
    if base.covered_keys - base.eligible_keys:
        reason = reason or f"{base.name} may be missing writes from before its end timestamp"
    return TimestampEligibility(base.eligible_keys - backdated, reason)


def _find_backdated_keys(source: Source, base_lineage: Lineage, start_ts: int) -> KeySet | None:
    """Return the keys with changes since the base backup that commit timestamps do not show.

    For example, an import can add versions that are older than `start_ts`, and a RocksDB delete
    leaves no version at all. The result may include unchanged keys. Return None if the changed keys
    cannot be determined.
    """
    files = [file for file in source.live_files() if file.family == FAMILY]
    old_files = [file for file in files if base_lineage.files.get(file.number) == file.size]
    if (
        len(old_files) < len(base_lineage.files)
        or outline(old_files) != base_lineage.outline
        or base_lineage.newest is None
    ):
        return None
    new_files = [file for file in files if base_lineage.files.get(file.number) != file.size]
    if any(file.level for file in new_files):
        return None  # compacted or ingested: deletes and the deleted records may be gone
    if sum(file.size for file in new_files) * _NEW_BYTES_RATIO > sum(file.size for file in files):
        return None
    try:
        if any(map(partial(_has_range_deletions, source), new_files)):
            return None
        spans = list(source.moves_since(base_lineage) or ())
        spans += _ingested_values(source, StoreMark.of(base_lineage))
        has_base_newest_record = not base_lineage.newest.sequence
        for file in new_files:
            for columns in _read_record_batches(source, file):
                spans += _backdated_spans(columns, base_lineage.newest.sequence, start_ts)
                has_base_newest_record = (
                    has_base_newest_record
                    or _find_by_sequence(columns, base_lineage.newest.sequence)
                    == base_lineage.newest
                )
        if not has_base_newest_record:
            return None
    except BkctlError:
        return None  # the scan will report the corrupt file
    if len(spans) > _MAX_SEPARATE_SPANS:
        spans = [(min(spans)[0], max(span[1] for span in spans))]
    return KeySet.of(_raw_range(*span) for span in spans)


def _ingested_values(source: Source, mark: StoreMark) -> list[Span]:
    """Return the key ranges of the default CF files ingested after MANIFEST position `mark`."""

    def is_ingested(file: LiveFile) -> bool:
        with source.open_live(file) as reader:
            return EXTERNAL_VERSION in SstReader(reader, file.name, ingested=True).properties.user

    files = filter(is_ingested, filter(mark.may_have_ingested, source.live_files()))
    return source.ingest_history.since(mark, files).spans


def _has_range_deletions(source: Source, file: LiveFile) -> bool:
    with source.open_live(file) as reader:
        sst = SstReader(reader, file.name, ingested=True)
        return bool(sst.properties.num_range_deletions) or RANGE_DELETIONS in sst.meta_blocks


def capture_lineage(source: Source) -> Lineage:
    """Record a store's SST files and newest record, for the next incremental backup.

    That backup uses them to check that the store was not replaced or rewritten in between.
    """
    base_lineage = source.lineage
    files_from_wal = [
        f for f in source.live_files() if f.family == FAMILY and f.number not in base_lineage.files
    ]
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


def _backdated_spans(columns: Columns, base_sequence: int, start_ts: int) -> Iterator[Span]:
    """Yield (key, key) for each new SST record that a search for commits after `start_ts` misses.

    Such a record is a RocksDB delete, or a version with a commit timestamp of at most `start_ts`. A
    record is new if it was written after the base backup, whose newest RocksDB sequence number is
    `base_sequence`.
    """
    value_kind = 1
    sequences = _sequence_numbers(columns)
    # Files ingested into an empty key range can have sequence number 0.
    is_new = (sequences > np.uint64(base_sequence)) | (sequences == np.uint64(0))
    is_value = columns.trailers & np.uint64(0xFF) == np.uint64(value_kind)
    is_new_version = is_value & (decode_timestamps(columns.keys) > np.uint64(start_ts))
    for row in np.flatnonzero(is_new & ~is_new_version).tolist():
        yield columns.keys[row], columns.keys[row]


_READ_CHUNK_BYTES = 4 << 20


def _raw_range(smallest: bytes, largest: bytes) -> KeyRange:
    """Convert the smallest and largest of some MVCC data keys to a range of raw user keys.

    If a key cannot be decoded, that end of the range is unbounded.
    """
    try:
        first = decode_data_key(smallest[:-TS_SIZE])
    except CorruptionError:
        first = b""
    try:
        return KeyRange(first, decode_data_key(largest[:-TS_SIZE]) + b"\0")
    except CorruptionError:
        return KeyRange(first, b"")
