"""Compare a base backup plus a log with a later backup in some keys, for `verify` and for reads."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise, zip_longest

from msgspec import Struct
from msgspec.structs import replace

from bkctl.keys import KeyRange, KeySet
from bkctl.pitr.log.ingested import Batches, overlay
from bkctl.pitr.log.versions import LogVersion
from bkctl.pitr.replay.comparing.differences import (
    Certainty,
    KeyGroup,
    ReplayCounts,
    ReplayFault,
    count_differences,
)
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch, in_batches
from bkctl.tidb.schema.meta_reader import TableInfo, objects_in
from bkctl.tidb.schema.table_info_header import PUBLIC

# Each piece searches the log's index, and reads the parts at its ends again.
_MOST_PIECES, _PIECES_PER_WORKER = 2048, 4
_LEAST_BYTES, _USUAL_BYTES = 8 << 20, 256 << 20
_COLUMN_FIELDS = ("id", "name", "default", "origin_default", "generated_expr_string")
_TYPE_FIELDS = ("Tp", "Flen", "Decimal", "Charset", "Collate", "Elems")


class Sides(Struct, frozen=True):
    """Reads the two sides of a comparison, each in key order.

    - `ingested`: what restores have added to the base, and copied into the log.
    - `logged`: the newest logged version of each compared key.
    - `changes`: what the later chain adds to the base chain, if it continues that one.
    """

    base: Callable[[KeyRange], Iterator[PairBatch]]
    ingested: Batches
    logged: Callable[[], Iterator[LogVersion]]
    later: Callable[[KeyRange], Iterator[PairBatch]]
    changes: Callable[[KeyRange], Iterator[tuple[bytes, bytes | None]]] | None = None

    def compare(
        self, keys: KeySet, certainty: Certainty, advance: Callable[[int, int], None]
    ) -> ReplayCounts:
        """Return the differences in `keys`. `advance` receives the keys and bytes read."""
        if self._has_same_changes(keys, advance):
            return ReplayCounts()
        logged = (BackedUpVersion(e.key, e.value, e.commit_ts) for e in self.logged())
        base = (batch for each in keys.ranges for batch in self._unlogged(each))
        later = (batch for each in keys.ranges for batch in self.later(each))
        return count_differences(base, in_batches(logged), later, certainty, advance)

    def _unlogged(self, keys: KeyRange) -> Iterator[PairBatch]:
        return overlay(self.base(keys), self.ingested(keys))

    def _has_same_changes(self, keys: KeySet, advance: Callable[[int, int], None]) -> bool:
        """Return whether the later chain is the base chain plus exactly the logged changes.

        The base then need not be read, so checking an incremental backup costs only its size.
        """
        if self.changes is None:
            return False
        changes = (pair for each in keys.ranges for pair in self.changes(each))
        for ours, theirs in zip_longest(((e.key, e.value) for e in self.logged()), changes):
            if ours != theirs:
                return False
            advance(0, 0)
        return True


def continued_at(base: ChainReader, later: ChainReader, keys: KeySet) -> int | None:
    """Return the position of `base` in `later`, if that chain continues it in all of `keys`."""
    last = len(base.backups) - 1
    is_shared = later.backups[: last + 1] == base.backups
    return last if is_shared and all(map(later.coverage.usable[last].has, keys.ranges)) else None


def sides_of(
    base: ChainReader,
    log: LogWindow,
    later: ChainReader,
    keys: KeySet,
) -> Sides:
    """Return the sides for `keys` of two chains, and of the log between them."""
    last = continued_at(base, later, keys)
    return Sides(
        lambda each: base.batches(each.start_key, each.end_key),
        log.ingested_batches,
        lambda: logged_in(log.newest, keys),
        lambda each: later.batches(each.start_key, each.end_key),
        None if last is None else lambda each: later.versions_after(last, each),
    )


def logged_in(
    newest: Callable[[bytes, bytes], Iterator[LogVersion]], keys: KeySet
) -> Iterator[LogVersion]:
    """Yield the versions of `keys`, which must have an upper bound, from one call of `newest`."""
    ranges = iter(keys.ranges)
    current = next(ranges)
    for version in newest(current.start_key, keys.ranges[-1].end_key):
        while version.key >= current.end_key:
            current = next(ranges)
        if version.key >= current.start_key:
            yield version


def split_by_files(
    keys: KeySet, files: Iterable[BackupFile], jobs: int
) -> Iterator[tuple[KeyRange, list[BackupFile]]]:
    """Split `keys` into key ranges for `jobs` workers, each with a similar share of `files`.

    The share is measured in bytes. `keys` must have an upper bound.
    """
    ordered = sorted(
        (each for each in files if keys.meets(each.keys)), key=lambda each: each.start_key
    )
    total = sum(each.size for each in ordered)
    share = min(_USUAL_BYTES, total // (jobs * _PIECES_PER_WORKER))
    wanted = max(_LEAST_BYTES, share, total // _MOST_PIECES)
    starts, groups, size = [b""], [list[BackupFile]()], 0
    for file in ordered:
        if size >= wanted and file.start_key > starts[-1]:
            starts.append(file.start_key)
            groups.append([])
            size = 0
        groups[-1].append(file)
        size += file.size
    for bounds, group in zip(pairwise([*starts, b""]), groups, strict=True):
        if own := keys.within(KeyRange(*bounds)):
            yield own.span, group


def unused_indexes(groups: Iterable[KeyGroup], later: Sequence[TableInfo]) -> set[KeyGroup]:
    """Return the `groups` that are dropped or unfinished indexes of the `later` tables."""
    own = {each for each in groups if each.index_id}
    ids = {each.table_id for each in own}
    used = {id: {e.id for e in t.indexes} for t in later for id in t.physical_ids if id in ids}
    return {e for e in own if e.table_id in used and e.index_id not in used[e.table_id]}


def differing_definitions(
    replayed: Sequence[TableInfo], later: Sequence[TableInfo]
) -> Iterator[tuple[TableInfo, ReplayFault]]:
    """Yield the user tables that only one side has, or that the sides define differently.

    Those that only the replay has come last.
    """
    ours = {each.id: each for each in replayed}
    for table in later:
        own = ours.pop(table.id, None)
        if table.database.is_system:
            continue
        if own is None:
            yield table, ReplayFault.MISSING
        elif own != table and _outline(own) != _outline(table):
            yield table, ReplayFault.WRONG
    for table in ours.values():
        if not table.database.is_system and replace(table).document.get("state") == PUBLIC:
            yield table, ReplayFault.EXTRA


def _outline(table: TableInfo) -> object:
    """Return a table's name, partitions, indexes and columns, for comparing two schemas.

    Only the fields that every version of br copies unchanged are included.
    """
    columns = [
        [column.get(each) for each in _COLUMN_FIELDS]
        + [kind.get(each) for each in _TYPE_FIELDS if isinstance(kind := column.get("type"), dict)]
        # A copy does not cache the parsed definition, as there can be 100,000s of tables.
        for column in objects_in(replace(table).document, "cols")
        if column.get("state") == PUBLIC
    ]
    return table.full_name, table.partitions, table.indexes, columns
