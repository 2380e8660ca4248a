"""Find the SST files and ranges that an incremental backup can skip because they have no changes.

TiKV records the oldest and newest commit timestamp of each SST file of the write CF (`tikv.min_ts`,
`tikv.max_ts`, 8 bytes big-endian, from its MvccPropertiesCollector). Whether a version is backed up
depends only on that version and on newer versions of its key. A file whose versions are all outside
(start_ts, end_ts] can therefore be left out of the store snapshot, unless it has RocksDB deletes,
which hide records in other files. A file is treated as changed if its properties are missing,
corrupt, or inconsistent with its first and last key.

A range is skipped if it overlaps no changed file and cannot contain a transaction lock.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError, StorageError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts
from bkctl.raft.open_store import OpenStore
from bkctl.regions.plan import BackupRange, Plan
from bkctl.regions.region_map import SkippedRegion
from bkctl.store.format.manifest import LiveFile
from bkctl.store.open_store import Source

UNCHANGED = "unchanged since"
"""The prefix of the skip reason that is recorded for a range without changes."""

_WRITE, _LOCK = "write", "lock"
_MIN_TS, _MAX_TS, _NUM_ERRORS = "tikv.min_ts", "tikv.max_ts", "tikv.num_errors"
_DELETED_KEYS = "rocksdb.deleted.keys"


class Changes(Struct, frozen=True):
    """The key ranges that an incremental backup must read, and the data that it can skip.

    - `ranges`: the key ranges that may have changed since the base backup.
    - `unchanged`: the key ranges that cannot have changed.
    - `skipped`: the Regions of the unchanged ranges, each with a reason for the report.
    - `unread`: the SST files that can be left out of the store snapshot.
    """

    ranges: tuple[BackupRange, ...]
    skipped: tuple[SkippedRegion, ...]
    unchanged: tuple[BackupRange, ...]
    unread: tuple[LiveFile, ...]


def find_changes(
    source: Source, ranges: Sequence[BackupRange], start_ts: int, end_ts: int
) -> Changes:
    """Find the SST files and the `ranges` that can contain commits in (start_ts, end_ts].

    Ranges that are backed up in full or compared with the base are always read.
    """
    files = source.live_files()
    read_in_full = KeySet.of(brange.data_keys for brange in ranges if _needs_full_scan(brange))
    planned = KeySet.of(brange.data_keys for brange in ranges)
    changed: list[LiveFile] = []
    unread: list[LiveFile] = []
    for file in files:
        if file.family == _WRITE and planned.meets(_file_key_range(file)):
            properties = None
            if not read_in_full.meets(_file_key_range(file)):
                properties = _read_properties(source, file)
            if properties is None or not properties.lies_outside(file, start_ts, end_ts):
                changed.append(file)
            elif properties.hides_nothing:
                unread.append(file)
    written = _union_of_key_ranges(changed)
    locked = _union_of_key_ranges(file for file in files if file.family == _LOCK)
    read: list[BackupRange] = []
    skipped: list[SkippedRegion] = []
    unchanged: list[BackupRange] = []
    for brange in ranges:
        keys = brange.data_keys
        if _needs_full_scan(brange) or written.meets(keys) or locked.meets(keys):
            read.append(brange)
        else:
            unchanged.append(brange)
            skipped.append(SkippedRegion(brange.region.id, f"{UNCHANGED} {format_ts(start_ts)}"))
    return Changes(tuple(read), tuple(skipped), tuple(unchanged), tuple(unread))


def _needs_full_scan(brange: BackupRange) -> bool:
    return brange.takes_all or brange.is_compared


def without_unchanged(
    plan: Plan, source: OpenStore, start_ts: int, end_ts: int
) -> tuple[Plan, tuple[LiveFile, ...]]:
    """Remove from an incremental backup's plan the key ranges that cannot have changed.

    Return the reduced plan, and the SST files that need not be read.
    """
    changes = source.run_on_host(find_changes, plan.ranges, start_ts, end_ts)
    skipped = (*plan.skipped, *changes.skipped)
    plan = replace(plan, ranges=changes.ranges, skipped=skipped, unchanged=changes.unchanged)
    return plan, changes.unread


class _Properties(Struct, frozen=True):
    """The properties of an SST file that show whether an incremental backup can skip it.

    These are its range of commit timestamps, and whether it is free of RocksDB deletes and merges.
    """

    min_ts: int
    max_ts: int
    hides_nothing: bool

    def lies_outside(self, file: LiveFile, start_ts: int, end_ts: int) -> bool:
        """Return whether all of the file's versions are outside (start_ts, end_ts]."""
        if self.max_ts > start_ts and self.min_ts <= end_ts:
            return False
        ends = (file.smallest_key, file.largest_key)
        # Deletes may be missing from the timestamp properties, and their keys may have no
        # timestamp.
        return not self.hides_nothing or all(
            len(key) > TS_SIZE and self.min_ts <= decode_ts(key[-TS_SIZE:]) <= self.max_ts
            for key in ends
        )


def recorded_max_ts(source: Source, file: LiveFile) -> int:
    """Return the newest timestamp that TiKV has recorded for an SST file, or 0 if it is unknown."""
    properties = _read_properties(source, file)
    return 0 if properties is None else properties.max_ts


def _read_properties(source: Source, file: LiveFile) -> _Properties | None:
    """Read an SST file's MVCC properties; return None if any is missing or invalid."""
    # Imported here, because only incremental backups need it.
    from bkctl.sst.read.reader import RANGE_DELETIONS, SstReader

    try:
        with source.open_live(file) as reader:
            sst = SstReader(reader, file.name, ingested=True)
            properties = sst.properties
            has_range_deletions = RANGE_DELETIONS in sst.meta_blocks
    except (CorruptionError, StorageError):
        return None  # the scan will report the error if the file is needed
    min_ts, max_ts = properties.user_u64(_MIN_TS), properties.user_u64(_MAX_TS)
    if min_ts is None or max_ts is None or min_ts > max_ts or properties.user_u64(_NUM_ERRORS):
        return None
    hides_nothing = (
        _DELETED_KEYS in properties.user
        and not properties.num_deletions
        and not properties.num_range_deletions
        and not properties.num_merge_operands
        and not has_range_deletions
    )
    return _Properties(min_ts, max_ts, hides_nothing)


def _union_of_key_ranges(files: Iterable[LiveFile]) -> KeySet:
    """Return the union of the files' data key ranges."""
    return KeySet.of(map(_file_key_range, files))


def _file_key_range(file: LiveFile) -> KeyRange:
    return KeyRange(file.smallest_key, _after(file.largest_key))


def _after(key: bytes) -> bytes:
    """Return the smallest key that is greater than `key`."""
    return key + b"\0"
