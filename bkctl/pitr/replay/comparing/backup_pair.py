"""Compare the log between two backups with the later one, for reads and for `verify`.

The rules are here and in `replayed_base`. A caller chooses the two backups and the keys, and may
run `Sides.compare` in its own workers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Set

from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.backup import encoded_range
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.pitr.log.schemas import has_meta_keys
from bkctl.pitr.replay.comparing.comparison import continued_at, sides_of, unused_indexes
from bkctl.pitr.replay.comparing.comparison_pass import compare_in_workers
from bkctl.pitr.replay.comparing.comparison_record import (
    ComparisonRecord,
    Difference,
    Parts,
    ids_in,
    parts_of,
)
from bkctl.pitr.replay.comparing.differences import Certainty, ReplayCounts
from bkctl.pitr.replay.comparing.replayed_base import ReplayedBase, is_unlimited
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.checks import FindingKind
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import Catalog
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.tidb.schema.ingest_record import TEMPORARY_SUFFIX
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.tablecodec import META_KEYS, SCHEMA_KEYS, table_of


def is_same_site(base: BackupSummary, later: BackupSummary) -> bool:
    """Return whether two backups may be of one cluster, and not of a cluster and its clone."""
    ids = {base.facts.cluster_id, later.facts.cluster_id} - {None, 0}
    return len(ids) < 2 and base.is_clone == later.is_clone


def is_trusted(catalog: Catalog, backup: BackupSummary) -> bool:
    """Return whether a key that `backup` lacks is known not to have existed at its time."""
    doubts = FindingKind.STORE, FindingKind.ROWS
    return not any(
        not each.is_whole
        or each.facts.difference
        or any(finding.kind in doubts for finding in each.findings)
        for each in catalog.chains.ancestry(backup)
    )


class BackupPair:
    """Compares `replayed` with the backup `later`, at that backup's end or else at the log's.

    Any backup proves the commits that only it has. A key that it lacks shows nothing if the log
    ends before it, and is only suspected to be a lost delete unless it `is_trusted`. In both cases
    the comparison is not `is_conclusive`, and must not be stored.
    """

    def __init__(self, replayed: ReplayedBase, later: ChainReader, *, is_trusted: bool) -> None:
        self._replayed, self._base, self._later = replayed, replayed.base, later
        self.log = log = replayed.log
        self.is_trusted, self._is_reached = is_trusted, log.end_ts == later.end_ts
        self.is_conclusive = is_trusted and self._is_reached
        self._digest = log.log.metadata_digest(log.start_ts, log.end_ts)
        self.tables = later.tables()
        self._has_meta_keys = has_meta_keys(later)
        self.comparable = self._comparable()
        self.sure = self.comparable & later.coverage.through.keys
        self.through = min(log.end_ts, later.coverage.through.least(self.sure) or log.end_ts)

    def _comparable(self) -> KeySet:
        """Return the keys that the later backup has. GC removes a dropped table without a log."""
        ids = (id for table in self.tables if not table.problem for id in table.physical_ids)
        keys = keys_of_ids(ids) if self.tables else ALL_KEYS - META_KEYS
        if self._has_meta_keys:
            in_base = self._base.coverage.complete_keys
            keys |= META_KEYS if self._replayed.br_tables else META_KEYS & in_base
        keys &= self._later.coverage.complete_keys
        keys -= keys_of_ids(self._being_restored())
        return keys - KeySet.of(each.keys for each in self._later.uncertain(keys))

    def _being_restored(self) -> Iterator[int]:
        """Yield the tables and partitions of whose restored rows the later backup has a part."""
        begun = (e for e in self.log.log.restores if e.times.first <= self._later.end_ts)
        running = [each for each in begun if each.times.last > self.log.end_ts]
        yield from (id for each in running if each.files for id in each.table_ids)
        if any(each.times.last == MAX_TS for each in running):
            # An unfinished record of bkctl names no table.
            own = (e for e in self.tables if not e.problem and TEMPORARY_SUFFIX.search(e.name))
            yield from (id for table in own for id in table.physical_ids)

    def certainty(self, keys: KeySet) -> Certainty:
        """Return the limits of comparing `keys`, which are `comparable`."""
        unsure = keys - self.sure
        return self._replayed.certainty(self.through, unsure, forgets=not self._is_reached)

    def add_definitions(self, counts: ReplayCounts) -> list[TableInfo]:
        """Add the tables whose DDL the log lacks; see `ReplayedBase.add_definitions`."""
        if not self._is_reached or (self._has_meta_keys and SCHEMA_KEYS - self.sure):
            return []
        return self._replayed.add_definitions(
            counts,
            self.tables,
            self.through,
            is_trusted=self.is_trusted,
            lists_all=self._has_meta_keys,
            seems_unlimited=is_unlimited(self._later),
        )

    def record(self, ids: Set[int], done: KeySet, counts: ReplayCounts) -> ComparisonRecord:
        """Return the result for the tables `ids`, whose keys `done` had the `counts`."""
        return ComparisonRecord(
            self._base.sha256,
            self._later.sha256,
            self._digest,
            self.log.start_ts,
            self.log.end_ts,
            self.through,
            Parts.within(done & self.sure, ids),
            tuple(sorted(ids - ids_in(parts_of(ids) & self.comparable))),
            tuple(self._differences(counts)),
        )

    def _differences(self, counts: ReplayCounts) -> Iterator[Difference]:
        unused = unused_indexes(counts.groups, self.tables)
        for group, own in counts.groups.items():
            if group in unused:
                continue
            place = Difference(group.table_id, group.index_id, group.is_meta)
            if self.is_trusted or own.lost_ts or own.is_undated:
                yield replace(
                    place,
                    last_ts=own.last_ts,
                    lost_ts=own.lost_ts,
                    extra_ts=own.extra_ts if self.is_trusted else 0,
                    is_undated=own.is_undated,
                    is_suspected=own.is_suspected,
                )
            if own.extra_ts and not self.is_trusted:
                yield replace(place, extra_ts=own.extra_ts, is_suspected=True)

    def smallest(self, keys: KeySet, size: int) -> KeySet:
        """Return `keys` without the largest tables, so that about `size` bytes are compared.

        A table counts with its largest side: an emptied one is small only in the later backup.
        """
        last = continued_at(self._base, self._later, keys)
        newer = self._later.chain.backups[0 if last is None else last + 1 :]
        sizes = _sizes((file for each in newer for file in each.meta.files), keys)
        if last is None:
            sizes |= _sizes(self._base.files, keys)
        for file in self.log.ingested.files:
            sizes[table_of(file.keys.start_key) or 0] += file.size
        large = []
        for each in sorted(ids_in(keys), key=lambda each: (sizes[each], each)):
            own = sizes[each]
            if own <= size:
                own = max(own, self._logged_size(each, keys, size))
            if own > size:
                large.append(each)
            else:
                size -= own
        return keys - keys_of_ids(large)

    def _logged_size(self, table_id: int, keys: KeySet, most: int) -> int:
        """Return the log's bytes for a table's `keys`, counting only until they exceed `most`."""
        log, span = self.log, keys.within(keys_of_ids([table_id]).span).span
        bounds = log.start_ts + 1, log.end_ts, *encoded_range(span.start_key, span.end_key)
        size = 0
        for is_write in (True, False):
            for part in log.log.index.select(*bounds, is_write=is_write, in_order=False):
                if (size := size + part.stored_size) > most:
                    return size
        return size

    def compare(
        self, keys: KeySet, at: int, passes: RangePasses | None, fail: Callable[[Exception], None]
    ) -> tuple[KeySet, ReplayCounts]:
        """Compare the `comparable` `keys` for a read of the time `at`, in any workers of `passes`.

        Return those that could be read, and their differences. `fail` gets the others' errors.
        """
        done, counts, certainty = NO_KEYS, ReplayCounts(), self.certainty(keys)
        if passes is not None and keys:
            sides = self._base, self.log, self._later
            done, counts = compare_in_workers(passes, *sides, keys, certainty)

        def advance(kvs: int, size: int) -> None:
            if passes is not None:
                passes.check()

        def is_compared(own: KeySet, log: LogWindow, limits: Certainty) -> bool:
            try:
                sides = sides_of(self._base, log, self._later, own)
                counts.add(sides.compare(own, limits, advance))
            except CorruptionError as e:
                fail(e)
                # The damage may be after the time that is read.
                if isinstance(e, DamagedLogError) and log.start_ts < at < log.end_ts:
                    shorter = replace(limits, end_ts=at, forgets=True)
                    is_compared(own, replace(log, end_ts=at), shorter)
                return False
            return True

        rest = (e for e in (keys - done).ranges if is_compared(KeySet((e,)), self.log, certainty))
        return done | KeySet.of(rest), counts


def _sizes(files: Iterable[BackupFile], keys: KeySet) -> Counter[int]:
    """Return the bytes of the `files` that have some of `keys`, by table ID."""
    sizes = Counter[int]()
    for file in files:
        if own := keys.within(file.keys):
            sizes[table_of(own.span.start_key) or 0] += file.size
    return sizes
