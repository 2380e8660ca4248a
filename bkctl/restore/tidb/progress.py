"""Defines each table's progress in the checkpoint of `restore --tidb`.

A step that cannot simply be repeated is stored before it begins: the temporary names before any
table is created, LOADED before any index is replaced, and PUBLISHED before the tables are renamed.
Everything else is stored some time after it has happened.
"""

from __future__ import annotations

import hashlib
import json
from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import IntEnum
from functools import cache

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.keys import KeyRange
from bkctl.restore.cluster.checkpoint import Numbers
from bkctl.restore.into_log.record import RecordId
from bkctl.restore.left_sql import LeftSql
from bkctl.restore.tidb.loading.entry_targets import TargetSums
from bkctl.restore.tidb.loading.load import slice_starts
from bkctl.restore.tidb.loading.rewrite_worker import Slice, SliceTotals
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.tidb.rewrite.id_mapping import MovedPart
from bkctl.tidb.schema.table_info import Column, Name, Table
from bkctl.user_data import unmarked
from bkctl.verdict.notice import Message

# The column flags that say whether a column is in a primary key, a unique index or another index.
_INDEX_FLAGS = 2 | 4 | 8
_NO_INDEX = 0


class Stage(IntEnum):
    """The stage that the restore of a table has reached."""

    NEW = 0
    CREATED = 1
    LOADED = 2
    CHECKED = 3
    PUBLISHED = 4


class TableProgress(Struct, omit_defaults=True):
    """The progress of one table, view or sequence.

    - `id`, `definition`: its ID in the cluster, and the `definition_digest` that it must have.
    - `source`: a digest of the table's definition and files in the backup.
    - `rebuilt`: the IDs in the backup of the indexes that TiDB builds.
    - `last_index_id`: the highest index ID that the table was created with.
    - `slicing`, `slices`: a digest of how it is split into key ranges (slices), and the numbers of
      the ingested slices.
    - `rows`, `size`: the totals of those slices.
    - `targets`: their sums for each global index, by its ID in the backup, and for the rows as 0.
    - `ts`: no record of those slices has a later commit timestamp.
    - `notes`, `is_exact`: its notes from `NewTables`, and whether its unique indexes are unique.
    - `findings`: what its last check has left to the user.
    - `is_logged`: whether it is written as transactions, and not ingested.
    - `is_in_place`: whether it is loaded under its final name.
    - `log_task`: the `id` of the log backup task whose storage gets its ingested files, or "".
    - `is_in_log`: whether a finished record in that storage lists them.
    - `old_id`: the ID of the cluster's table that it replaces, or 0.
    - `repairs`: the SQL that makes its indexes unique again.
    - `omitted`: the SQL of the checks and statistics that its last completion has left out.
    - `checks`: those that its last completion has covered, as in `RestoredTable`.
    """

    stage: Stage = Stage.NEW
    id: int = 0
    definition: str = ""
    source: str = ""
    rebuilt: tuple[int, ...] = ()
    last_index_id: int = 0
    slicing: str = ""
    slices: Numbers = field(default_factory=Numbers)
    rows: int = 0
    size: int = 0
    targets: dict[int, TargetSums] = field(default_factory=dict)
    ts: int = 0
    notes: tuple[str, ...] = ()
    is_exact: bool = True
    is_logged: bool = False
    is_in_place: bool = False
    log_task: str = ""
    is_in_log: bool = False
    findings: tuple[str, ...] = ()
    old_id: int = 0
    repairs: tuple[LeftSql, ...] = ()
    omitted: tuple[LeftSql, ...] = ()
    checks: tuple[str, ...] = ()

    def keep_notes(self, notes: Iterable[Message]) -> None:
        """Record a table's notes for a later run, without the marks of user data."""
        self.notes = tuple(dict.fromkeys(unmarked(str(each)) for each in notes))

    def use_slicing(self, digest: str) -> None:
        """Forget the ingested key ranges if the `digest` of the table's split keys has changed."""
        if digest != self.slicing:
            self.slicing, self.slices, self.rows, self.size = digest, Numbers(), 0, 0
            self.targets = {}

    def add_slice(self, number: int, job: Slice, totals: SliceTotals, now: int) -> None:
        """Record that the table's key range `number` was completely ingested by the TSO `now`."""
        self.slices.add(number)
        self.rows, self.size, self.ts = self.rows + totals.rows, self.size + totals.size, now
        if job.hasher is not None:
            part = job.part.old.index_id or _NO_INDEX
            self.targets[part] = self.targets.get(part, TargetSums()) + totals.targets

    def indexes_with_wrong_partitions(self) -> set[int]:
        """Return the IDs in the backup of a loaded table's global indexes that must be rebuilt."""
        rows = self.targets.get(_NO_INDEX, TargetSums())
        return {id for id, sums in self.targets.items() if sums.names_wrong_partitions(rows)}


class Progress(Struct):
    """The progress of a restore of tables.

    - `stamp`: the number in the temporary names.
    - `region_size`: determines the key ranges in which tables are loaded, so a resumed restore
      keeps it.
    - `tables`: one entry for each chosen table, in their order.
    - `databases`: for each database that the restore creates, the position of one of its tables.
    - `has_json_digests`: false if a release before 0.24.0 began the restore; it is not resumed.
    - `log_record`, `log_task`: its unfinished record in a log, and the `id` of that log's task.
    """

    stamp: int
    region_size: int
    tables: list[TableProgress]
    databases: list[int] = field(default_factory=list)
    has_json_digests: bool = False
    log_record: RecordId | None = None
    log_task: str = ""


def json_digest(value: object) -> str:
    """Return the first 16 hexadecimal digits of the SHA-256 of `value` as canonical JSON.

    That JSON is ASCII, has no spaces between tokens, and has sorted keys. Bytes are hexadecimal
    strings. A struct's fields are left out if they have their default, so that a later release can
    add fields.
    """
    return _hash(json.dumps(value, sort_keys=True, separators=(",", ":"), default=_as_json))


def _as_json(value: object) -> object:
    if isinstance(value, bytes):
        return value.hex()
    assert isinstance(value, Struct)
    members = ((each, getattr(value, each.name)) for each in _fields(type(value)))
    return {each.encode_name: own for each, own in members if own != each.default}


_fields = cache(msgspec.structs.fields)


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode("ascii")).hexdigest()[:16]


def restore_digest(cluster_id: int, end_ts: int, tables: Iterable[ChosenTable]) -> str:
    """Return the digest that names a restore's checkpoint.

    Every release must hash the same text, to find and lock the checkpoints of the others.
    """

    def entry(each: ChosenTable) -> str:
        names = (f"({database!a}, {table!a})" for database, table in (each.old_name, each.new_name))
        return f"({', '.join(map(str, (each.table.id, *names, *each.partition_ids)))})"

    return _hash(f"({cluster_id}, {end_ts}, [{', '.join(map(entry, tables))}])")


def definition_digest(table: Table, changing_indexes: Collection[str] = ()) -> str:
    """Return a digest of a table's IDs and schema, to detect changes by other clients.

    It ignores what the restore itself changes: the table's name, its ID counters, and the indexes
    named in `changing_indexes`.
    """

    def unindexed(column: Column) -> Column:
        return replace(column, type=replace(column.type, flags=column.type.flags & ~_INDEX_FLAGS))

    return json_digest(
        replace(
            table,
            name=Name(""),
            cols=[unindexed(each) for each in table.cols or () if not each.hidden],
            index_info=[e for e in table.index_info or () if e.name.folded not in changing_indexes],
            max_col_id=0,
            auto_inc_id=0,
            auto_inc_id_extra=0,
            auto_rand_id=0,
        )
    )


class Slicing:
    """Numbers the key ranges in which a table is loaded, so that a checkpoint can list them.

    The numbers follow the order of the keys in the backup.
    """

    def __init__(self, parts: Iterable[MovedPart], borders: Sequence[bytes]) -> None:
        """Split `parts`, a table's rows and indexes to load, at the sorted keys `borders`."""
        self._parts = sorted(parts, key=lambda part: part.old.prefix)
        self._starts = [start for part in self._parts for start in slice_starts(part, borders)]
        self.digest = json_digest(self._starts)

    def number(self, start: bytes) -> int:
        """Return the number of the table's key range that starts at the backup key `start`."""
        number = bisect_left(self._starts, start)
        assert self._starts[number] == start
        return number

    def row_ranges(self, numbers: Numbers) -> Iterator[KeyRange]:
        """Yield the table's key ranges with these `numbers`, as keys in the target cluster.

        Ranges of index entries are omitted.
        """
        for part in self._parts:
            first, last = self.number(part.old.prefix), bisect_left(self._starts, part.old.end)
            for start, end in numbers.within(first, last) if part.has_rows else ():
                upper = part.moved(self._starts[end]) if end < last else part.new.end
                yield KeyRange(part.moved(self._starts[start]), upper)
