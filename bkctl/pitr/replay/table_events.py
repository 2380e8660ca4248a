"""Read what a log says about tables apart from their rows: definitions, counters and statistics."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property

import msgspec
from msgspec import Struct, field

from bkctl.codec.batches import bounded_batches
from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.pitr.replay.versions import LogWindow
from bkctl.tidb.schema.counters import INCREMENT_ID, RANDOM_ID, ROW_ID
from bkctl.tidb.schema.meta_reader import ALL_TABLES, Needed, Records, TableInfo
from bkctl.tidb.schema.table_info_header import (
    CONDITION,
    CONDITION_IN_8_5,
    PUBLIC,
    IndexHead,
    PartitionsHead,
    peek_name,
)
from bkctl.tidb.tablecodec import RECORD_SIZE, SCHEMAS, SCHEMAS_END, TablePart, split_hash_key

_COUNTERS = (ROW_ID, INCREMENT_ID, RANDOM_ID)
_MOST_KEPT = 16
_BATCH = 4096
_BATCH_BYTES = 4 << 20
_LIGHTNING_TABLE = "table_meta"
_OWN = Needed(lambda each: each.name.lower() == "mysql" or "lightning" in each.name.lower())

Tables = Callable[[Needed], Iterable[TableInfo]]
"""Returns at least the needed tables, as of some time after the base backup."""


class _IndexShape(IndexHead, frozen=True):
    backfill_state: int = 0
    is_unique: bool = False
    is_primary: bool = False
    is_global: bool = False
    mv_index: bool = False
    condition: str = field(name=CONDITION, default="")
    condition_in_8_5: str = field(name=CONDITION_IN_8_5, default="")
    vector_index: object = None
    inverted_index: object = None
    full_text_index: object = None

    @property
    def is_columnar(self) -> bool:
        """Whether the index is stored only in TiFlash and has no keys in TiKV."""
        kinds = (self.vector_index, self.inverted_index, self.full_text_index)
        return any(each is not None for each in kinds)


class TableShape(Struct, frozen=True):
    """The fields of a TableInfo that determine which keys a write changes."""

    id: int
    state: int = PUBLIC
    is_common_handle: bool = False
    auto_inc_id: int = 0
    auto_rand_id: int = 0
    auto_id_cache: int = 0
    index_info: list[_IndexShape] | None = None
    max_idx_id: int = 0
    partition: PartitionsHead | None = None
    view: object = None
    sequence: object = None
    mode: int = 0
    update_timestamp: int = 0

    @property
    def row_ids(self) -> tuple[int, ...]:
        """The IDs under which the table's rows are stored."""
        if self.view is not None or self.sequence is not None:
            return ()
        if self.partition is None or not self.partition.enable:
            return (self.id,)
        return tuple(each.id for each in self.partition.definitions or ())

    @property
    def adding_ids(self) -> set[int]:
        """The IDs of the partitions that DDL is still adding."""
        return {each.id for each in (self.partition or PartitionsHead()).adding_definitions or ()}

    @property
    def settled_ids(self) -> set[int]:
        """The IDs that store the table's rows, except those into which DDL is copying rows."""
        return set(self.row_ids) - self.adding_ids if self.state == PUBLIC else set()

    @property
    def complete_indexes(self) -> list[int]:
        """The IDs of the local indexes with exactly one entry per row, unique indexes last."""
        return [
            each.id
            for each in sorted(self.index_info or (), key=lambda each: each.is_unique)
            if each.state == PUBLIC
            and not (each.is_primary and self.is_common_handle)
            and not (each.is_global or each.mv_index or each.condition or each.condition_in_8_5)
            and not each.is_columnar
        ]


class Allocation(Struct, frozen=True):
    """A change of one of a table's ID counters."""

    ts: int
    kind: bytes
    before: int
    after: int


class Statistics(Struct, frozen=True):
    """A version of a table's row in `mysql.stats_meta`."""

    ts: int
    rows: int
    changes: int


class _Logged(Struct):
    """The logged definitions and first counter values of a table, and the keys that hold them."""

    keys: set[bytes] = set()
    shapes: list[tuple[int, TableShape]] = []
    counters: dict[tuple[bytes, bytes], list[tuple[int, int]]] = {}
    of_lightning: bytes = b""
    """The whole definition, if the table has the name of Lightning's."""


class TableEvents:
    """Reads table definitions, ID counters and statistics from `log`, or else from `base`."""

    def __init__(self, log: LogWindow, base: Records, tables: Tables) -> None:
        self._log, self._base, self.tables = log, base, tables

    @cached_property
    def _logged(self) -> Mapping[int, _Logged]:
        found: dict[int, _Logged] = {}
        for version in self._log.versions(SCHEMAS, SCHEMAS_END):
            kind, _, number = split_hash_key(version.key)[1].partition(b":")
            if kind not in (b"Table", *_COUNTERS) or not number.isdigit():
                continue
            table, value = found.setdefault(int(number), _Logged()), version.value
            if kind == b"Table":
                table.keys.add(version.key)
                if value is not None:
                    table.shapes.append((version.commit_ts, self._shape(value)))
                    if (head := peek_name(value)) and head.name == _LIGHTNING_TABLE:
                        table.of_lightning = value
            elif value is not None and value.removeprefix(b"-").isdigit():
                values = table.counters.setdefault((kind, version.key), [])
                if len(values) < _MOST_KEPT:
                    values.append((version.commit_ts, int(value)))
        return found

    @cached_property
    def _given(self) -> Mapping[int, TableInfo]:
        tables = (each for each in self.tables(ALL_TABLES) if not each.problem)
        return {each: table for table in tables for each in table.physical_ids}

    @cached_property
    def _logged_owners(self) -> Mapping[int, int]:
        ordered = sorted(self.definitions(), key=lambda each: each[0])
        return {each: shape.id for _, shape in ordered for each in shape.row_ids}

    def owner(self, physical_id: int) -> int | None:
        """Return the ID of the table to which `physical_id` last belonged, or None if unknown."""
        if physical_id in self._logged_owners:
            return self._logged_owners[physical_id]
        table = self._given.get(physical_id)
        return None if table is None else table.id

    def definitions(self) -> Iterator[tuple[int, TableShape]]:
        """Yield the (timestamp, definition) pairs of all tables that the log has."""
        return (each for table in self._logged.values() for each in table.shapes)

    def shapes(self, table_id: int) -> list[tuple[int, TableShape]]:
        """Return a table's (timestamp, definition) pairs in order; the base backup's has time 0."""
        logged = self._logged.get(table_id)
        if logged is None or not logged.keys:
            table = self._given.get(table_id)
            return [] if table is None else [(0, self._shape(table.stored))]
        first = [(0, self._shape(value)) for key in logged.keys for value in self._in_base(key)]
        return first + sorted(logged.shapes, key=lambda each: each[0])

    def all_ids(self, table_id: int) -> set[int]:
        """Return a table's ID, and those of the partitions that it had at any time."""
        return {table_id, *(each for _, shape in self.shapes(table_id) for each in shape.row_ids)}

    def allocations(self, table_id: int) -> list[Allocation]:
        """Return the first changes of a table's ID counters, oldest first."""
        found: list[Allocation] = []
        counters = self._logged.get(table_id, _Logged()).counters
        shapes = self.shapes(table_id)[:1] if counters else []
        for (kind, key), values in counters.items():
            # br's backups have the next value in the definition.
            known = [s.auto_rand_id if kind == RANDOM_ID else s.auto_inc_id for _, s in shapes]
            stored = [int(each) for each in self._in_base(key) if each.isdigit()]
            before = max([0, *stored, *(each - 1 for each in known)])
            for ts, value in values:
                if value != before:
                    found.append(Allocation(ts, kind, before, value))
                before = value
        return sorted(found, key=lambda each: each.ts)

    def statistics(self, table_id: int) -> Sequence[Statistics]:
        """Return the first versions of a table's statistics, oldest first."""
        return sorted(self._statistics.get(table_id, ()), key=lambda each: each.ts)

    @cached_property
    def _statistics(self) -> Mapping[int, list[Statistics]]:
        found: dict[int, list[Statistics]] = {}
        for ts, row in self.system_rows("stats_meta"):
            table_id, *counts = (
                int(row.get(n) or 0) for n in ("table_id", "count", "modify_count")
            )
            own = found.setdefault(table_id, [])
            if len(own) < _MOST_KEPT:
                own.append(Statistics(ts, *counts))
        return found

    @cached_property
    def system_tables(self) -> Mapping[str, TableInfo]:
        """The known tables of the database `mysql` by name."""
        return {e.name.lower(): e for e in self._own_tables if e.database.name.lower() == "mysql"}

    @cached_property
    def _own_tables(self) -> list[TableInfo]:
        return [e for e in self.tables(_OWN) if _OWN.database(e.database) and not e.problem]

    def system_rows(self, name: str) -> Iterator[tuple[int, dict[str, bytes | None]]]:
        """Yield each logged row of a table in `mysql`, with its commit timestamp."""
        if (table := self.system_tables.get(name)) is not None:
            yield from self.rows(table.id, table.stored)

    def lightning_rows(self) -> Iterator[tuple[int, dict[str, bytes | None]]]:
        """Yield the logged rows of the tables in which Lightning coordinates parallel imports.

        Their database can have any name, and Lightning drops it at the end.
        """
        found = {e.id: e.stored for e in self._own_tables if e.name == _LIGHTNING_TABLE}
        found |= {id: each.of_lightning for id, each in self._logged.items() if each.of_lightning}
        for table_id, stored in found.items():
            if b'"total_kvs_base"' in stored:
                yield from self.rows(table_id, stored)

    def rows(self, table_id: int, stored: bytes) -> Iterator[tuple[int, dict[str, bytes | None]]]:
        """Yield each logged row of a table with the definition `stored`, and its commit time."""
        part = TablePart(table_id)
        puts = (each for each in self._log.versions(part.prefix, part.end) if each.value)
        for batch in bounded_batches(
            puts, lambda each: len(each.value or b""), _BATCH_BYTES, _BATCH
        ):
            from bkctl.tidb.values.supported_features import read_known_model
            from bkctl.tidb.values.table_decoder import shown_rows

            handles = ByteStrings.of([each.key[RECORD_SIZE:] for each in batch])
            values = ByteStrings.of([each.value or b"" for each in batch])
            document = decode_json(stored, dict[str, object], self._log.log.where)
            rows = shown_rows(read_known_model(document), handles, values)
            yield from zip((each.commit_ts for each in batch), rows, strict=True)

    def _in_base(self, key: bytes) -> Iterator[bytes]:
        return (value for _, value in self._base(key, key + b"\0"))

    def _shape(self, stored: bytes) -> TableShape:
        return decode_json(stored, TableShape, self._log.log.where)


def decode_json[T](data: bytes, kind: type[T], where: str) -> T:
    """Decode some fields of a table definition or DDL job, or raise CorruptionError."""
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as e:
        raise CorruptionError(
            f"{where}: a table definition or DDL job is not valid ({e}); it is corrupt or was "
            "written by a newer TiDB"
        ) from None
