"""Finds what an incremental backup need not read: files and ranges with nothing of its window.

TiKV notes in each SST file of its `write` family the oldest and newest commit timestamps in it
(`tikv.min_ts`, `tikv.max_ts`, 8 bytes big-endian, from its MvccPropertiesCollector). Whether a
version is emitted depends on it and on newer ones of its key alone. So a file whose versions all
lie outside (start_ts, end_ts] can be left out of the view, unless it hides what others hold: a
file with deletions of RocksDB's own stays. A file counts as changed wherever its properties are
missing, damaged, or not borne out by its first and last key.

A range that no changed file reaches into is not read, if no lock can be in it either.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.cluster.open_store import OpenStore
from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError, StorageError
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts
from bkctl.regions.plan import BackupRange, Plan
from bkctl.regions.region_map import Skipped
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.store.format.manifest import LiveFile
from bkctl.store.open_store import Source

UNCHANGED = "unchanged since"
"""How the reason begins for which a range without changes is skipped."""

_WRITE, _LOCK = "write", "lock"
_MIN_TS, _MAX_TS, _NUM_ERRORS = "tikv.min_ts", "tikv.max_ts", "tikv.num_errors"
_DELETED_KEYS = "rocksdb.deleted.keys"


class Changes(Struct, frozen=True):
    """What to read for a window: `ranges`, in a view without the files `unread`.

    `unchanged` are the other ranges, `skipped` their regions, and why.
    """

    ranges: tuple[BackupRange, ...]
    skipped: tuple[Skipped, ...]
    unchanged: tuple[BackupRange, ...]
    unread: tuple[LiveFile, ...]


def find_changes(
    source: Source, ranges: Sequence[BackupRange], start_ts: int, end_ts: int
) -> Changes:
    """Find out which files and which of `ranges` can hold commits in (start_ts, end_ts].

    Ranges that are taken in full, or compared, are read whatever they hold.
    """
    files = source.live_files()
    whole = KeySet.of(_stored(brange) for brange in ranges if _is_read_whole(brange))
    planned = KeySet.of(map(_stored, ranges))
    changed: list[LiveFile] = []
    unread: list[LiveFile] = []
    for file in files:
        if file.family == _WRITE and planned.meets(_reach(file)):
            properties = None
            if not whole.meets(_reach(file)):
                properties = _read_properties(source, file)
            if properties is None or not properties.lies_outside(file, start_ts, end_ts):
                changed.append(file)
            elif properties.hides_nothing:
                unread.append(file)
    written = _keys_of(changed)
    locked = _keys_of(file for file in files if file.family == _LOCK)
    read: list[BackupRange] = []
    skipped: list[Skipped] = []
    unchanged: list[BackupRange] = []
    for brange in ranges:
        keys = _stored(brange)
        if _is_read_whole(brange) or written.meets(keys) or locked.meets(keys):
            read.append(brange)
        else:
            unchanged.append(brange)
            skipped.append(Skipped(brange.region.id, f"{UNCHANGED} {format_ts(start_ts)}"))
    return Changes(tuple(read), tuple(skipped), tuple(unchanged), tuple(unread))


def _is_read_whole(brange: BackupRange) -> bool:
    return brange.takes_all or brange.is_compared


FindChanges = Callable[[OpenStore, Sequence[BackupRange], int, int], Changes]
"""Does what `find_changes` does, wherever the store is."""


def find_changes_here(
    source: OpenStore, ranges: Sequence[BackupRange], start_ts: int, end_ts: int
) -> Changes:
    """What can have changed in a window, for a store of this machine."""
    assert isinstance(source, Source)
    return find_changes(source, ranges, start_ts, end_ts)


def without_unchanged(
    plan: Plan,
    source: OpenStore,
    start_ts: int,
    end_ts: int,
    find: FindChanges = find_changes_here,
) -> tuple[Plan, tuple[LiveFile, ...]]:
    """The plan without what `find_changes` skips, and the files to leave unread."""
    changes = find(source, plan.ranges, start_ts, end_ts)
    skipped = (*plan.skipped, *changes.skipped)
    plan = replace(plan, ranges=changes.ranges, skipped=skipped, unchanged=changes.unchanged)
    return plan, changes.unread


class _Properties(Struct, frozen=True):
    """What a file's properties say of its timestamps, and of deletions of RocksDB's own."""

    min_ts: int
    max_ts: int
    hides_nothing: bool

    def lies_outside(self, file: LiveFile, start_ts: int, end_ts: int) -> bool:
        """Whether all of the file's versions lie outside (start_ts, end_ts]."""
        if self.max_ts > start_ts and self.min_ts <= end_ts:
            return False
        ends = (file.smallest_key, file.largest_key)
        # Deletions need not count in the timestamps, nor be versions.
        return not self.hides_nothing or all(
            len(key) > TS_SIZE and self.min_ts <= decode_ts(key[-TS_SIZE:]) <= self.max_ts
            for key in ends
        )


def _read_properties(source: Source, file: LiveFile) -> _Properties | None:
    """The properties of a file, None where it has not all of them, whole."""
    # Loaded here, as not every plan is of changes.
    from bkctl.sst.read.reader import RANGE_DELETIONS, SstReader

    try:
        with source.open_live(file) as reader:
            sst = SstReader(reader, file.name, ingested=True)
            properties = sst.properties
            has_range_deletions = RANGE_DELETIONS in sst.meta_blocks
    except (CorruptionError, StorageError):
        return None  # should it matter, reading the file will tell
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


def _keys_of(files: Iterable[LiveFile]) -> KeySet:
    """The stored keys that files reach over."""
    return KeySet.of(map(_reach, files))


def _reach(file: LiveFile) -> KeyRange:
    return KeyRange(file.smallest_key, _after(file.largest_key))


def _stored(brange: BackupRange) -> KeyRange:
    return KeyRange(brange.data_start_key, brange.data_end_key)


def _after(key: bytes) -> bytes:
    """The key that follows `key` immediately."""
    return key + b"\0"
