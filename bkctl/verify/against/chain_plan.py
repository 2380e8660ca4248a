"""Plan the comparison of a chain with a store: the key ranges, and the files to read for each.

base      |--file--|--file--|--file--|      the largest backup's files split the keys,
newest        |-file-|   (in full: |--|)    as do ranges that a later backup copied in full
segments  |--------|--------|------|-|
"""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.tso import physical_ms
from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.lock import DecidedLock
from bkctl.regions.keyspace import tidb_prefixes
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.chain_coverage import ChainCoverage
from bkctl.repository.catalog.entries.file_stats import file_column_family, parse_origin
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.loaded_chain import LoadedBackup, LoadedChain, load_chain
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.storage.base import Storage
from bkctl.tidb.schema.comparable_keys import comparable_keys
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END
from bkctl.verify.against.causes import DifferenceCause
from bkctl.verify.against.segments import ChainPart, ComparedRange, Layer, UncertainCommits

# TiDB's minimum for tidb_gc_life_time.
_LEAST_GC_LIFE_MS = 10 * 60 * 1000


class ComparedChain(Struct, frozen=True):
    """A backup chain that is loaded for comparison with a store, and the key ranges it covers.

    The backups are ordered oldest first. `is_collected` says whether the GC safe point was later
    than the end of the chain after the store snapshots. It is None if that is unknown.
    `comparable` are the keys that can be compared, or None if the chain lacks the schemas to tell.
    """

    backups: tuple[LoadedBackup, ...]
    coverage: ChainCoverage
    is_collected: bool | None = None
    comparable: KeySet | None = None

    @property
    def decided_locks(self) -> Iterator[DecidedLock]:
        """The transaction locks that the backups resolved, oldest backup first."""
        for backup in self.backups:
            yield from backup.report.decided_locks if backup.report is not None else ()


def read_chain(
    storage: Storage, chain: Iterable[BackupSummary], cipher: Cipher | None
) -> ComparedChain:
    """Load the metadata of a backup chain, in order to compare the chain with a store.

    Raise UsageError if `cipher` is not the chain's key, and CorruptionError or StorageError if a
    backup cannot be read.
    """
    loaded = load_chain(storage, list(chain))
    loaded.check_key(cipher)
    return ComparedChain(loaded.backups, loaded.coverage, comparable=_comparable(loaded, cipher))


def _comparable(loaded: LoadedChain, cipher: Cipher | None) -> KeySet | None:
    prefixes = [
        each
        for each in tidb_prefixes(loaded.keyspaces)
        if loaded.coverage.complete_keys.has(KeyRange(each + SCHEMAS, each + SCHEMAS_END))
    ]
    if loaded.backups[-1].meta.is_raw_kv or not prefixes:
        return None
    try:
        return comparable_keys(ChainReader(loaded, cipher).pairs, prefixes)
    except CorruptionError:
        return None  # The comparison of the meta keys reports the file.


def is_collected_past(end_ts: int, ask: Callable[[], int | None]) -> bool | None:
    """Return whether TiKV's GC safe point has passed `end_ts`, the end of the backup.

    `ask` fetches the safe point; if it returns None (unknown), so does this function, unless the
    backup is too recent for GC to have reached.
    """
    if (safe_point := ask()) is not None:
        return safe_point > end_ts
    return False if physical_ms(end_ts) > time.time() * 1000 - _LEAST_GC_LIFE_MS else None


class ChainPlan:
    """Divides a backup chain into key ranges to compare with a store, and finds their SST files."""

    def __init__(self, chain: ComparedChain, families: Sequence[str]) -> None:
        self._chain = chain
        self._sorted_files = [_FilesByKey(backup.meta.files, families) for backup in chain.backups]
        self._uncertain_commits = tuple(_uncertain_commits(chain))
        largest = max(self._sorted_files, key=lambda of_backup: of_backup.size)
        borders = {border for keys in largest.ranges() for border in (keys.start_key, keys.end_key)}
        for usable in chain.coverage.usable:
            borders |= {border for r in usable.ranges for border in (r.start_key, r.end_key)}
        self._borders = sorted(borders - {b""})

    def segments(self, planned: Iterable[KeyRange]) -> Iterator[ComparedRange]:
        """Yield the key ranges in which to compare the backup chain with the store, in key order.

        They cover the ranges of all backup files, and the `planned` ranges, which a backup of the
        store is expected to cover. Keys for which the backup chain is incomplete are left out.
        """
        of_files = (keys for of_backup in self._sorted_files for keys in of_backup.ranges())
        wanted = KeySet.of((*planned, *of_files)) & self._chain.coverage.complete_keys
        for keys in wanted.ranges:
            for start, end in pairwise(self._cut(keys)):
                yield self._segment(KeyRange(start, end))

    def _cut(self, keys: KeyRange) -> list[bytes]:
        first = bisect_right(self._borders, keys.start_key)
        last = bisect_left(self._borders, keys.end_key) if keys.end_key else None
        return [keys.start_key, *self._borders[first:last], keys.end_key]

    def _segment(self, keys: KeyRange) -> ComparedRange:
        chain = self._chain
        layers = tuple(
            Layer(backup.name, files)
            for backup, of_backup, usable in zip(
                chain.backups, self._sorted_files, chain.coverage.usable, strict=True
            )
            if usable.has(keys) and (files := of_backup.overlapping_files(keys))
        )
        newest = chain.backups[-1]
        is_in_full = len(chain.backups) > 1 and not chain.coverage.usable[-2].has(keys)
        part = ChainPart(
            layers,
            newest.name,
            0 if is_in_full else newest.meta.start_version,
            tuple(each for each in self._uncertain_commits if each.keys.within(keys)),
            chain.is_collected is not False,
            int(time.time()),
            bool(chain.is_collected),
        )
        files = tuple(file for layer in layers for file in layer.files)
        return ComparedRange(keys.start_key, keys.end_key, files, part)


class _FilesByKey:
    """The SST files of one backup in the selected column families, sorted by key."""

    def __init__(self, files: Iterable[BackupFile], families: Sequence[str]) -> None:
        known = (each if each.cf else replace(each, cf=file_column_family(each)) for each in files)
        ordered = sorted(known, key=_file_start_key)
        self._families = [[each for each in ordered if each.cf == family] for family in families]
        self.size = sum(each.size for family in self._families for each in family)

    def ranges(self) -> Iterator[KeyRange]:
        """Return the key range of each file."""
        return (file.keys for family in self._families for file in family)

    def overlapping_files(self, keys: KeyRange) -> tuple[BackupFile, ...]:
        """Return the files that overlap `keys`. The files of one column family are disjoint."""
        found: list[BackupFile] = []
        for family in self._families:
            first = max(0, bisect_right(family, keys.start_key, key=_file_start_key) - 1)
            last = bisect_left(family, keys.end_key, key=_file_start_key) if keys.end_key else None
            found += (
                file
                for file in family[first:last]
                if not file.keys.end_key or file.keys.end_key > keys.start_key
            )
        return tuple(found)


def _file_start_key(file: BackupFile) -> bytes:
    return file.start_key


def _uncertain_commits(chain: ComparedChain) -> Iterator[UncertainCommits]:
    """Yield the key ranges that were backed up from a replica that may have been inaccurate.

    A Region that had no Raft quorum may lack some commits. A Region whose uncommitted Raft log
    entries were applied may have extra commits.
    """
    regions: dict[int, list[KeyRange]] = {}
    for backup in chain.backups:
        for file in backup.meta.files:
            if (origin := parse_origin(file.name)) is not None:
                regions.setdefault(origin.region_id, []).append(file.keys)
    for backup in chain.backups:
        if backup.report is None:
            continue
        ahead = (
            each.region_id
            for each in backup.report.replicas
            if each.replica != "complete" and each.applied > each.commit
        )
        for cause, ids in (
            (DifferenceCause.MINORITY, backup.report.minority),
            (DifferenceCause.UNCOMMITTED, tuple(ahead)),
        ):
            keys = KeySet.of(keys for region_id in ids for keys in regions.get(region_id, ()))
            if keys:
                yield UncertainCommits(
                    cause, keys, backup.meta.start_version, backup.meta.end_version
                )
