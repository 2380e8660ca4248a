"""Determine the keys for which a backup chain is complete, from the keys each backup covers.

    full      covers A B     complete for A B
    incr 1    covers A       complete for A; changes of B are missing, so its data is stale
    incr 2    covers A B*    complete for A B; B* is a full copy that replaces the older data

Keys that a backup covers incrementally are complete only if the previous backup ends at its start
timestamp and is complete for them. A backup of tables that br took covers these tables, and no
other keys. Other backups that do not record their coverage are assumed to cover the requested keys.

A table filter selects other keys at each backup. Those that it no longer selects are no gap: the
chain continues as if it had never had them, and needs a full copy if they are selected again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial, reduce

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.recovery_point import (
    NOT_COMPLETE,
    RecoveryPoints,
    infer_recovery_point,
)
from bkctl.repository.backup_dir.report import Report, StoreLineage
from bkctl.repository.backup_dir.table_scope import TableScope, keys_of_ids, read_table_scope
from bkctl.repository.backupmeta.br_compat import REPLAYED_TABLES, is_by_br_of_tables, is_own
from bkctl.repository.backupmeta.covered_keys import ContentDigest, CoveredKeys, UncoveredKeys
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.store.datadir.store_ident import API_V2
from bkctl.user_data import private_key

_KEYSPACE_SIZE = 4
_BACKFILLED = "a DDL job was writing them while its base backup was taken"
_NO_REPORT = "its report.json, which records the covered keys, is missing"


class ChainLink(Struct, frozen=True):
    """The key ranges that one backup contributes to a chain of full and incremental backups.

    - `window`: the keys that were requested; for a br table backup, the keys of its tables.
    - `covered`: the key ranges that were backed up.
    - `uncovered`: the requested key ranges that were not backed up.
    - `lineages`, `contents`: the stores' RocksDB states and the digests of the data, which
      later backups use to detect changes.
    - `is_of_tables`: this is a table backup taken by br.
    - `possibly_new`: the partitions that may have been created after the previous backup.
      Each item is (keys of the table, keys of those partitions).
    - `selected`: the keys that `--filter` selected; None without one, or if they are unknown.
    """

    name: str
    covered: tuple[CoveredKeys, ...]
    window: KeySet
    uncovered: tuple[UncoveredKeys, ...] = ()
    lineages: tuple[StoreLineage, ...] = ()
    contents: tuple[ContentDigest, ...] = ()
    is_of_tables: bool = False
    possibly_new: tuple[tuple[KeySet, KeySet], ...] = ()
    selected: KeySet | None = None

    @property
    def excluded(self) -> KeySet:
        """The keys of the requested range that the table filter did not select."""
        return NO_KEYS if self.selected is None else self.window - self.selected

    @property
    def keys(self) -> KeySet:
        """All keys that the backup covers."""
        return KeySet.of(each.keys for each in self.covered)

    @property
    def in_full(self) -> KeySet:
        """The keys for which this backup has all data, so that no base backup is needed."""
        return KeySet.of(each.keys for each in self.covered if not each.start_ts)


class ChainHole(Struct, frozen=True):
    """A set of keys that a backup chain cannot restore, because one backup left them out.

    - `lacking`: the name of the backup that left the keys out.
    - `other`: the name of a backup that has files for these keys: either an older one with
      stale data, or a newer one with only changes.
    - `what`: a phrase for messages that describes the keys and why they were left out.
    """

    keys: KeySet
    lacking: str
    other: str
    what: str

    def __str__(self) -> str:
        return (
            f"backup {self.lacking} left out {self.what}, for which {self.other} has "
            "incomplete data"
        )


class ChainCoverage(Struct, frozen=True):
    """Describes which keys a backup chain can restore, and from which of its backups.

    - `complete_keys`: the keys that can be restored as of the chain's end timestamp.
    - `usable`: for each backup, oldest first, the keys to read from that backup.
    - `holes`: the keys that cannot be restored because one backup left them out.
    - `uncovered`: the keys of the requested range that no backup has, or that are `excluded`.
    - `through`: for each key, the timestamp up to which the chain has all its writes.
    - `scope`: all keys; or, if br took the last backup, the keys of that backup's tables.
    - `excluded`: the keys that the last backup's `--filter` did not select.
    """

    complete_keys: KeySet
    usable: tuple[KeySet, ...]
    holes: tuple[ChainHole, ...]
    uncovered: KeySet
    through: RecoveryPoints = NOT_COMPLETE
    scope: KeySet = ALL_KEYS
    excluded: KeySet = NO_KEYS


def link_of(
    backup_dir: BackupDir,
    meta: BackupMeta,
    report: Report | None,
    window: KeyRange | None,
    *,
    has_filter: bool = False,
) -> ChainLink:
    """Determine from a backup's metadata and report which key ranges it contains.

    `window` is the key range that the backup was asked to cover, or None for all keys. Raise
    StorageError if the storage fails.
    """
    name = backup_dir.name
    if is_by_br_of_tables(meta.br_version, is_raw_kv=meta.is_raw_kv, is_txn_kv=meta.is_txn_kv):
        is_empty = bool(meta.br_version) and not meta.files
        try:
            tables = read_table_scope(backup_dir, meta.start_version, is_empty_of_br=is_empty)
        except CorruptionError:
            # The catalog and verify report the corrupt schemas. Only the files' keys are certain.
            tables = TableScope()
        if tables is not None:
            return _link_of_tables(name, meta, tables)
    if meta.br_version == REPLAYED_TABLES and report is not None:
        own, missing = report.covered or (), report.uncovered
        keys = KeySet.of([*(each.keys for each in own), *(each.keys for each in missing)])
        return ChainLink(name, own, keys, missing, is_of_tables=True)
    requested = ALL_KEYS if window is None else KeySet.of([window])
    start_ts = meta.start_version
    if report is not None and report.covered is not None:
        covered = report.covered
        if report.parts and start_ts:
            # Before version 0.4.0, seal did not record the ranges that a store had read in full.
            covered = taken_in_full(covered, (f.keys for f in meta.files if not f.start_version))
    elif report is None and is_own(meta.br_version):
        # Without the report, only the key ranges of the files are certain: an incremental backup
        # has no files either for unchanged keys or for keys that it left out.
        covered = tuple(CoveredKeys(file.keys, file.start_version) for file in meta.files)
    else:
        left_out = KeySet.of(report.gaps) if report is not None else NO_KEYS
        covered = tuple(CoveredKeys(keys, start_ts) for keys in (requested - left_out).ranges)
    uncovered = (*report.lost, *report.uncovered) if report is not None else ()
    if report is None and start_ts:
        uncovered = tuple(UncoveredKeys(keys, 0, _NO_REPORT) for keys in requested.ranges)
    if any(each.through is None for each in covered):
        recovery_point = infer_recovery_point(
            report, meta.end_version, is_own=is_own(meta.br_version)
        )
        if report is not None and any(each.above for each in report.replicas):
            recovery_point = 0  # The report does not record which keys are affected.
        covered = tuple(replace(each, through=recovery_point) for each in covered)
    if report is None:
        return ChainLink(name, covered, requested, uncovered)
    link = ChainLink(name, covered, requested, uncovered, report.lineages, report.contents)
    if has_filter and report.covered is not None:
        return replace(link, selected=report.requested_keys)
    return link


def taken_in_full(
    covered: Iterable[CoveredKeys], in_full: Iterable[KeyRange]
) -> tuple[CoveredKeys, ...]:
    """Update a backup's list of key ranges to show that the keys `in_full` were copied in full.

    A restore does not need the base backup for those keys. Return the ranges `covered`, split so
    that those keys have the start timestamp 0.
    """
    taken = KeySet.of(in_full)
    found: list[CoveredKeys] = []
    for each in covered:
        own = taken.within(each.keys) if each.start_ts else NO_KEYS
        found += (CoveredKeys(keys, 0, each.through) for keys in own.ranges)
        found += (replace(each, keys=keys) for keys in (KeySet((each.keys,)) - own).ranges)
    return tuple(sorted(found, key=lambda each: each.keys.start_key))


def _link_of_tables(name: str, meta: BackupMeta, scope: TableScope) -> ChainLink:
    """Return the key ranges that the br table backup `name` contributes to its chain.

    The ranges are derived from the IDs of the backup's tables, which `scope` lists.
    """
    first_key = meta.files[0].start_key if meta.files else b""
    in_keyspace = meta.api_version == API_V2 and first_key.startswith(b"x")
    table_keys = partial(keys_of_ids, keyspace=first_key[:_KEYSPACE_SIZE] if in_keyspace else b"")
    ids, ddl = scope.physical_ids, scope.ddl
    window = table_keys(ids) | KeySet.of(file.keys for file in meta.files)
    incomplete = table_keys(ids & ddl.incomplete_rows) | KeySet.of(
        KeyRange(keys.start_key + b"_i", keys.start_key + b"_j")
        for each in ids & ddl.incomplete_indexes
        for keys in table_keys((each,)).ranges
    )
    new = table_keys(ids & ddl.created) - incomplete
    parts = ((new, 0), (window - incomplete - new, meta.start_version))
    covered = tuple(
        CoveredKeys(keys, start_ts, meta.end_version)
        for own, start_ts in parts
        for keys in own.ranges
    )
    # An upgrade of TiDB creates system tables without a DDL job.
    system = table_keys(table.id for table in scope.tables if table.is_system)
    partitions = (
        (table_keys((table.id,)), table_keys(set(table.partition_ids) - ddl.exchanged))
        for table in scope.tables
        if table.partition_ids
    )
    return ChainLink(
        name,
        covered,
        window,
        tuple(UncoveredKeys(keys, 0, _BACKFILLED) for keys in incomplete.ranges),
        is_of_tables=True,
        possibly_new=((NO_KEYS, system), *partitions) if meta.start_version else (),
    )


class ChainSoFar(Struct, frozen=True):
    """The running result while a backup chain is checked for restorable keys, oldest backup first.

    Call `with_link` to add each backup.

    - `last`: the most recently added backup.
    - `complete_keys`: the keys that can be restored as of that backup's end timestamp.
    - `known`: the keys for which the added backups have any data.
    - `all_holes`: the keys that any added backup left out, even if a later one made up for it.
    - `through`: for each key, the timestamp up to which no write is missing.
    """

    last: ChainLink | None = None
    complete_keys: KeySet = NO_KEYS
    known: KeySet = NO_KEYS
    all_holes: tuple[ChainHole, ...] = ()
    through: RecoveryPoints = NOT_COMPLETE

    def with_link(self, link: ChainLink) -> ChainSoFar:
        """Return a copy of this result that includes `link`, the next backup of the chain."""
        if link.is_of_tables:
            return self._within(link.window)._add_link(self._with_new_partitions(link))
        return (self if link.selected is None else self._within(link.selected))._add_link(link)

    def _add_link(self, link: ChainLink) -> ChainSoFar:
        keys, in_full, holes = link.keys, link.in_full, self.all_holes
        since = keys - in_full
        if self.last is not None and (gone := self.complete_keys - keys):
            holes += (_create_hole(gone, link, self.last),)
        if baseless := since - self.known:
            holes += (_create_hole(baseless, self.last or link, link),)
        known = self.known | keys
        if link.is_of_tables and (incomplete := link.window - known):
            holes, known = (*holes, _create_hole(incomplete, link, link)), link.window
        complete_keys = in_full | (since & self.complete_keys)
        return ChainSoFar(link, complete_keys, known, holes, self.through.after(link.covered))

    def _within(self, keys: KeySet) -> ChainSoFar:
        holes = tuple(replace(hole, keys=hole.keys & keys) for hole in self.all_holes)
        return replace(
            self, complete_keys=self.complete_keys & keys, known=self.known & keys, all_holes=holes
        )

    def _with_new_partitions(self, link: ChainLink) -> ChainLink:
        """Mark newly added table partitions as fully backed up in the incremental backup `link`.

        A partition that was added after the previous backup needs no data from earlier backups.
        Return the updated copy of `link`.
        """
        candidates = KeySet.of(
            keys
            for table, partitions in link.possibly_new
            if all(map(self.complete_keys.has, table.ranges))
            for keys in partitions.ranges
        )
        new = candidates - self.known
        covered = tuple(
            replace(each, keys=keys, start_ts=start_ts)
            for each in link.covered
            for added in (new.within(each.keys),)
            for part, start_ts in ((added, 0), (KeySet((each.keys,)) - added, each.start_ts))
            for keys in part.ranges
        )
        return replace(link, covered=covered)

    @property
    def holes(self) -> tuple[ChainHole, ...]:
        """The keys that one backup of the chain left out, and that no later backup has in full."""
        return tuple(
            replace(each, keys=left)
            for each in self.all_holes
            if (left := each.keys - self.complete_keys)
        )

    @property
    def uncovered(self) -> KeySet:
        """The requested keys that no backup of the chain covers."""
        return NO_KEYS if self.last is None else self.last.window - self.known


def chain_coverage(links: Sequence[ChainLink]) -> ChainCoverage:
    """Determine which keys a backup chain can restore from the key ranges of its backups.

    `links` must be ordered oldest first.
    """
    end = reduce(ChainSoFar.with_link, links, ChainSoFar())
    usable, left = [], end.complete_keys
    for link in reversed(links):
        usable.append(left)
        left -= link.in_full
    scope = end.last.window if end.last is not None and end.last.is_of_tables else ALL_KEYS
    excluded = NO_KEYS if end.last is None else end.last.excluded
    return ChainCoverage(
        end.complete_keys,
        tuple(usable[::-1]),
        end.holes,
        end.uncovered,
        end.through,
        scope,
        excluded,
    )


def _create_hole(keys: KeySet, omitting_backup: ChainLink, other: ChainLink) -> ChainHole:
    for each in omitting_backup.uncovered:
        if KeySet((each.keys,)) & keys:
            what = f"region {each.region_id}" if each.region_id else _format_keys(each.keys)
            return ChainHole(keys, omitting_backup.name, other.name, f"{what} ({each.reason})")
    return ChainHole(keys, omitting_backup.name, other.name, _format_keys(keys.ranges[0]))


def _format_keys(keys: KeyRange) -> str:
    start, end = private_key(keys.start_key), private_key(keys.end_key)
    return f"keys {start or 'from the start'} to {end or 'the end'}"
