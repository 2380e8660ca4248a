"""Writes the statements that copy the rows of a restored table or partition into the live table.

EXCHANGE PARTITION would discard the rows that were written since, and TiDB refuses it for a table
with a global index. REORGANIZE PARTITION can duplicate rows that clients update (tidb#59680).
INSERT IGNORE would hide the rows that fit no partition. The rows are therefore inserted in batches,
with an ON DUPLICATE KEY clause that changes nothing.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Collection, Iterator, Sequence
from itertools import product
from typing import Any

from msgspec.structs import replace

from bkctl.clients.sql import StatementRejectedError
from bkctl.restore.tidb.objects.backed_up_tables import physical_ids
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.session import LimitError, RestoreSession
from bkctl.restore.tidb.settings.ttl import set_ttl
from bkctl.tidb.rewrite.expressions import Expressions
from bkctl.tidb.rewrite.write_rules import (
    FROM_UTC,
    STRICT_MODE,
    TIDB_SETTINGS,
    UTC,
    WriteRules,
    describe_full_counter,
    exact_value,
    offset_at,
)
from bkctl.tidb.schema.allocators import auto_random_mask
from bkctl.tidb.schema.ddl import LIST, RANGE, partition_definition, quoted, string_literal
from bkctl.tidb.schema.partial_indexes import without_partial_indexes
from bkctl.tidb.schema.repair_statements import free_index_name
from bkctl.tidb.schema.table_info import (
    NOT_NULL,
    UNSIGNED,
    Column,
    FieldType,
    PartitionDefinition,
    Table,
)
from bkctl.tidb.values.decode_column import BIT, ENUM, JSON, MOMENTS, SET, TIMESTAMP, VECTOR
from bkctl.user_data import private

_BATCH_ROWS = 10_000
_ROW_ID = "_tidb_rowid"


class PutBack:
    """Plans the statements for `copy`, which is now called `name`. `notes` are for the user.

    Of a whole table's copy, they insert the table or the partitions whose IDs are `lost`. Unless it
    `has_parents`, the live table refers to itself, or to a table whose rows come later.
    """

    def __init__(
        self,
        sql: RestoreSession,
        copy: ChosenTable,
        name: str,
        live: Table,
        *,
        is_same_cluster: bool,
        lost: Collection[int] = (),
        has_parents: bool = True,
    ) -> None:
        self._sql, self._copy, self._name, self._live = sql, copy, name, live
        self._source, self._target = quoted(*copy.new_name), quoted(*copy.old_name)
        self._ids, self._has_parents = {*(copy.partition_ids or lost)}, has_parents
        self._is_whole = copy.table.id in self._ids
        self._old, self._rules = Expressions(copy.table), WriteRules(live)
        self._zone = sql.server_zone if self._rules.needs_zone else UTC
        # A table that was created again has unrelated column IDs and row IDs. In another cluster,
        # it can get the same table or partition IDs by chance.
        shares_id = not {*physical_ids(copy.table)}.isdisjoint(physical_ids(live))
        self._is_same = is_same_cluster and shares_id
        self.notes: list[str] = []
        self._matches = dict(self._match_columns())

    def statements(self) -> list[str]:
        """Return the statements, or none and a note if they could change or double a row."""
        try:
            is_safe = self._matches and self._doubles_no_rows() and self._fits_zone()
            return [*self._statements()] if is_safe else []
        except (StatementRejectedError, LimitError) as e:
            self.notes.append(f"no statements are printed, because a query failed: {e}")
            return []

    def _statements(self) -> Iterator[str]:
        # Between equal types, a lenient mode has nothing to adjust.
        pairs = ((old, self._rules.columns[name]) for name, old in self._matches.items())
        is_lenient = all(_type(old) == _type(new) for old, new in pairs)
        values = dict(self._values(f"{self._source}." if self._surviving else ""))
        is_lenient &= len(values) == len(self._rules.written)
        is_lenient &= all(each in _generated(self._copy.table) for each in _generated(self._live))
        mode = self._rules.lenient_mode if is_lenient else STRICT_MODE
        checks = f", foreign_key_checks = {self._has_parents:d}" * bool(self._live.foreign_keys)
        yield (
            f"SET SESSION autocommit = 1, time_zone = '{UTC}', {TIDB_SETTINGS}, "
            f"sql_mode = '{mode}'{checks}"
        )
        if self._is_whole:
            yield from self._raise_counters()
        if self._live.ttl is not None and self._live.ttl.enable:
            self.notes.append(
                "the statements turn the live table's TTL off, which would delete the expired rows "
                f"again; to turn it on, run: {private(set_ttl(self._target, is_on=True))}"
            )
            yield set_ttl(self._target, is_on=False)
        if added := ", ".join(self._missing_partitions()):
            yield f"ALTER TABLE {self._target} ADD PARTITION ({added})"
        shard, is_indexed = self._shard_column()
        if not is_indexed:
            index = quoted(free_index_name(self._copy.table))
            yield f"ALTER TABLE {self._source} ADD INDEX IF NOT EXISTS {index} ({quoted(shard)})"
        batch = f"BATCH ON {self._source}.{quoted(shard)} LIMIT {_BATCH_ROWS} " if shard else ""
        last, current = f"{self._target}.{[*values][-1]}", UTC
        for (zone, where), source in product(self._zones(), self._sources()):
            if zone != current:
                yield f"SET time_zone = {string_literal(current := zone)}"
            yield (
                f"{batch}INSERT INTO {self._target} ({', '.join(values)}) SELECT "
                f"{', '.join(values.values())} FROM {source}{where} "
                f"ON DUPLICATE KEY UPDATE {last} = {last}"
            )

    def _raise_counters(self) -> Iterator[str]:
        """Yield the statements that keep the application from getting the old rows' IDs.

        A new or truncated table counts from 1. An INSERT moves only its own server's block of IDs
        past the inserted ones, whereas ALTER TABLE makes every server take a new block.
        """
        old, live = self._copy.table, self._live
        if old.auto_increment_column and live.auto_increment_column and old.auto_inc_id > 1:
            raised = replace(live, auto_inc_id=max(old.auto_inc_id, live.auto_inc_id))
            if not describe_full_counter(raised, ""):
                yield f"ALTER TABLE {self._target} AUTO_INCREMENT={raised.auto_inc_id}"
        if live.auto_random_bits and 1 < old.auto_rand_id < auto_random_mask(live):
            next_id = max(old.auto_rand_id, live.auto_rand_id)
            yield f"ALTER TABLE {self._target} AUTO_RANDOM_BASE={next_id}"

    @property
    def live_rows(self) -> str:
        """The FROM clause for all rows of the live table."""
        return self._target + without_partial_indexes(self._live)

    def colliding(self, name: str, *, if_different: bool = False) -> str:
        """Return a FROM clause for the rows to insert that have a live row's unique key, or "".

        `name` is the copy's. `if_different` leaves out the rows that equal that live row.
        """
        pairs = ((self._rules.columns[own], old) for own, old in self._matches.items())
        values = [(exact_value(new), exact_value(old)) for new, old in pairs if if_different]
        tests = []
        for key in self._unique_keys():
            # With these names for the live columns, all other names are those of the copy.
            live = ", ".join(f"{own} AS bkctl_{n}" for n, (own, _) in enumerate((*key, *values)))
            terms = [f"bkctl_{n} = {old}" for n, (_, old) in enumerate(key)]
            same = (f"bkctl_{n} <=> {old}" for n, (_, old) in enumerate(values, len(key)))
            terms += [f"NOT ({' AND '.join(same)})"] * if_different
            rows = f"(SELECT {live} FROM {self.live_rows}) AS l"
            tests.append(f"EXISTS (SELECT 1 FROM {rows} WHERE {' AND '.join(terms)})")
        return f"{name}{self._lost_partitions} WHERE {' OR '.join(tests)}" if tests else ""

    def _unique_keys(self) -> Iterator[list[tuple[str, str]]]:
        """Yield the live table's unique keys, each part as SQL for a live and an old row."""
        live, values = self._live, dict(self._values(""))
        keys = [[(e.name.folded, -1) for e in live.primary_columns]] if live.pk_is_handle else []
        unique = (each for each in live.indexes if each.is_unique)
        keys += ([(e.name.folded, e.length) for e in each.columns] for each in unique)
        for key in keys:
            parts = []
            for name, length in key:
                column = self._rules.columns[name]
                generated = column.generated_expr_string and f"({column.generated_expr_string})"
                own = generated or quoted(column.name.text)
                if not (old := generated or values.get(own)):
                    break  # The row gets a new value.
                cut = f"LEFT({own}, {length})", f"LEFT({old}, {length})"
                parts.append((own, old) if length < 0 else cut)
            else:
                yield parts

    @property
    def _lost_partitions(self) -> str:
        """The clause that selects the rows to insert, if the copy has others too."""
        return "" if self._is_whole or self._copy.partition_ids else _only(self._restored)

    def _match_columns(self) -> Iterator[tuple[str, Column]]:
        """Yield the name of each live column whose values the copy has, and the copy's column."""
        by_id = {each.id: each for each in self._rules.written} if self._is_same else {}
        old_ids = {each.id for each in self._old.written} & by_id.keys()
        by_name = {each.name.folded: each for each in self._rules.written if each.id not in old_ids}
        for old in self._old.written:
            new = by_id.get(old.id) or by_name.get(old.name.folded)
            name = private(ascii(old.name.text))
            if new is None:
                self.notes.append(
                    f"the live table has no column {name}; if it was renamed, add it to the INSERT "
                    "statement"
                )
            elif self._is_same and new.id != old.id and _type(new) == _type(old):
                self.notes.append(
                    f"column {name} is assumed to have been dropped and added again, so its old "
                    "values stay only in the copy"
                )
            else:
                if self._is_same and new.id != old.id:  # A conversion gives a column a new ID.
                    self.notes.append(f"column {name} is assumed to have been converted since")
                yield new.name.folded, old

    def _values(self, prefix: str) -> Iterator[tuple[str, str]]:
        """Yield the columns to insert, each with the expression for its value."""
        for each in self._rules.written:
            if old := self._matches.get(each.name.folded):
                yield quoted(each.name.text), prefix + quoted(old.name.text)
            elif self._is_same and (value := _value_of_older_rows(each)):
                yield quoted(each.name.text), value

    @property
    def _has_key(self) -> bool:
        """Whether a unique key recognizes every row that the live table still has."""
        required = {name for name, each in self._rules.columns.items() if each.has(NOT_NULL)}
        return self._live.is_clustered or any(
            index.is_unique and not index.condition
            for index in self._live.indexes
            if {each.name.folded for each in index.columns} <= required
        )

    @property
    def _surviving(self) -> dict[int, str]:
        """The live partitions, by ID, in which only row IDs tell the old rows that are left."""
        has_row_ids = self._is_same and not self._copy.table.is_clustered
        found = self._live.partitions if has_row_ids and not self._has_key else ()
        return {e.id: quoted(e.name.text) for e in found if e.id in self._ids}

    @property
    def _restored(self) -> list[PartitionDefinition]:
        return [e for e in self._copy.table.partitions if e.id in self._ids]

    def _doubles_no_rows(self) -> bool:
        """Return False, with a note, if the live table has old rows that nothing would skip.

        A restore of the whole table and REORGANIZE PARTITION keep the rows, but not the partition
        IDs. Row IDs cannot tell those rows: they may have changed, or belong to new rows.
        """
        unmatched = [e for e in self._restored if e.id not in self._surviving]
        if self._has_key or not (unmatched or self._is_whole):
            return True
        # After a change of the layout, even a partition with an old name can have other values.
        heirs = unmatched if _layout(self._copy.table) == _layout(self._live) else []
        live = self._target + _only(heirs) + without_partial_indexes(self._live)
        if self._shares_rows(live, self._name + _only(unmatched)):
            self.notes.append(
                "no statements are printed, because the live table still has rows of the copy. "
                "Without a unique key on NOT NULL columns, the statements would double them. Use "
                "INSERT ... SELECT with a WHERE clause that selects only the lost rows"
            )
            return False
        return True

    def _shares_rows(self, live: str, copy: str) -> bool:
        """Return whether `copy` has any of the `live` rows."""
        placing = self._old.partition_columns(self._copy.table.partition)
        columns, equal, within = list[str](), list[str](), ["TRUE"]
        for name, old in self._matches.items():
            if (new := self._rules.columns[name]).type.collation != old.type.collation:
                continue  # TiDB refuses to compare some collations.
            own, other = quoted(new.name.text), quoted(old.name.text)
            columns.append(own)
            equal.append(_same_value(new, old))
            if old.name.folded in placing:
                low, high = (f"(SELECT {each}({other}) FROM {copy})" for each in ("MIN", "MAX"))
                or_null = "" if new.has(NOT_NULL) else f" OR {own} IS NULL"
                within.append(f"({own} BETWEEN {low} AND {high}{or_null})")
        near = f"SELECT {', '.join(columns) or 1} FROM {live} WHERE {' AND '.join(within)}"
        query = (
            f"SELECT LOW_PRIORITY 1 FROM ({near}) AS l JOIN {copy} AS c "
            f"ON {' AND '.join(equal) or 'TRUE'} LIMIT 1"
        )
        return bool(self._sql.rows(query))

    def _sources(self) -> Iterator[str]:
        """Yield the FROM clauses that together select the rows to insert."""
        surviving, source = self._surviving, self._source
        restored = self._restored
        if not self._has_key:
            note = "without a unique key on NOT NULL columns, a second run inserts the rows twice"
            if self._is_whole or len(surviving) < len(restored):
                note += (
                    ". No live row equals one of them; if some were updated rather than lost, "
                    "delete those from the copy first"
                )
            self.notes.append(note)
        if not surviving:
            yield source + self._lost_partitions
        for each in restored if surviving else ():
            own = f"{source} PARTITION ({quoted(each.name.text)})"
            if each.id in surviving:
                # BATCH allows no other table in WHERE, and NOT EXISTS would scan it for each batch.
                own += (
                    f" LEFT JOIN {self._target} PARTITION ({surviving[each.id]}) AS bkctl_live ON "
                    f"bkctl_live.{_ROW_ID} = {source}.{_ROW_ID} JOIN {own} AS bkctl_lost ON "
                    f"bkctl_lost.{_ROW_ID} = {source}.{_ROW_ID} AND bkctl_live.{_ROW_ID} IS NULL"
                )
            yield own

    def _fits_zone(self) -> bool:
        """Return whether the server's time zone gives the copy's stored generated values."""
        if not self._rules.needs_zone:
            return True
        names = {name: quoted(each.name.text) for name, each in self._old.columns.items()}
        stored = (name for name in self._old.zoned_columns if self._rules.zoned_columns)
        if equal := " AND ".join(self._old.yields_stored_value(name, names) for name in stored):
            with self._sql.in_zone(self._zone):
                if self._query("1", f" WHERE NOT ({equal}) LIMIT 1"):
                    self.notes.append(
                        f"no statements are printed, because the server's time zone, {self._zone}, "
                        "would give the rows other generated values. Copy them with INSERT ... "
                        "SELECT in the time zone of the application's sessions"
                    )
                    return False
        self.notes.append(
            f"the statements compute generated values in the server's time zone, {self._zone}, "
            "which is assumed to be that of the application's sessions"
        )
        return True

    def _zones(self) -> Iterator[tuple[str, str]]:
        """Yield time zones and WHERE clauses. Rows near a repeated hour get fixed offsets."""
        old = filter(None, (self._matches.get(each.name.folded) for each in self._rules.timestamps))
        names, zone = [quoted(each.name.text) for each in old], string_literal(self._zone)

        def terms(table: str) -> tuple[str, str]:
            near = " OR ".join(_is_near_repeat(f"{table}.{name}", zone) for name in names)
            offsets = (offset_at(f"{table}.{name}", zone, "@@time_zone") for name in names)
            return f"({near})", f"COALESCE({', '.join(offsets)})"

        near, offset = terms(self._name)
        is_fixed = not names or self._zone[0] in "+-"
        found = () if is_fixed else self._query(f"DISTINCT {offset}", f" WHERE {near}")
        near, offset = terms(self._source)
        yield self._zone, f" WHERE {near} IS NOT TRUE" if found else ""
        for (each,) in found:
            yield str(each), f" WHERE {near} AND {offset} = @@time_zone"

    def _shard_column(self) -> tuple[str, bool]:
        """Return the column by which TiDB divides the rows, or "", and whether it has an index."""
        table = self._copy.table
        if not table.is_clustered:
            return _ROW_ID, True
        # A batch is a range of local times, which is ambiguous in a repeated hour.
        unfit = BIT, ENUM, SET, *([TIMESTAMP] if self._zone[0] not in "+-" else [])
        first, placing = table.primary_columns[0], self._old.partition_columns(table.partition)
        cut = {e.name.folded for index in table.indexes for e in index.columns if e.length >= 0}
        keys = [e for e in table.primary_columns if e == first or e.name.folded not in cut]
        keys = sorted(
            (e for e in keys if e.type.kind not in unfit), key=lambda e: e.name.folded in placing
        )
        is_coarse = not keys
        if keys and len(table.primary_columns) > 1:  # TiDB never divides rows of equal value.
            counts = ", ".join(f"APPROX_COUNT_DISTINCT({quoted(e.name.text)})" for e in keys)
            for *found, rows in self._query(f"{counts}, COUNT(*)"):
                sizes = {e.id: int(rows) / max(1, int(n)) for e, n in zip(keys, found, strict=True)}
                keys = [min(keys, key=lambda e: (max(sizes[e.id], _BATCH_ROWS / 100), e != first))]
                is_coarse = sizes[keys[0].id] > _BATCH_ROWS
        if is_coarse:
            self.notes.append(
                "no column of the primary key divides the rows into small batches; if a single "
                "transaction is too large, raise tidb_mem_quota_query in the session"
            )
        return (keys[0].name.text, keys[0] == first) if keys else ("", True)

    def _query(self, columns: str, rest: str = "") -> Sequence[tuple[Any, ...]]:
        return self._sql.rows(f"SELECT LOW_PRIORITY {columns} FROM {self._name}{rest}")

    def _missing_partitions(self) -> Iterator[str]:
        """Yield the definitions of the restored partitions whose values no live partition takes."""
        table, live = self._copy.table, self._live
        old, new = table.partition, live.partition
        if (
            not (old and new)
            or old.type != new.type
            or (old.expr, old.columns) != (new.expr, new.columns)
        ):
            return
        names = {each.name.folded for each in live.partitions}
        for number, each in enumerate(table.partitions):
            if each.id in self._ids and each.name.folded not in names:
                at = _successor(old.type, table.partitions[: number + 1], live.partitions)
                if at == len(live.partitions):
                    yield partition_definition(old.type, each)
                elif at is not None:
                    self.notes.append(
                        f"the rows of partition {private(ascii(each.name.text))} go to "
                        f"{private(ascii(live.partitions[at].name.text))}, which has their values "
                        "now"
                    )


def _only(partitions: Sequence[PartitionDefinition]) -> str:
    """Return the clause that selects `partitions`, or "" if there are none."""
    names = ", ".join(quoted(each.name.text) for each in partitions)
    return names and f" PARTITION ({names})"


def _same_value(live: Column, copy: Column) -> str:
    """Return the condition that a column is equal, or NULL, in the live row `l` and the copy's `c`.

    TiDB before 8.5.1 hashes only on `=`. With `<=>` alone, it would compare all pairs of rows.
    """
    own, other = f"l.{quoted(live.name.text)}", f"c.{quoted(copy.name.text)}"
    if live.has(NOT_NULL) or copy.has(NOT_NULL):
        return f"{own} = {other}"
    if _type(live) != _type(copy) or live.type.kind in (BIT, JSON, VECTOR):
        return f"{own} <=> {other}"
    return f"COALESCE({own}, '') = COALESCE({other}, '') AND {own} <=> {other}"


def _layout(table: Table) -> object:
    """Return everything that decides which partition of a table gets a row."""
    parted = table.partition
    bounds = [(each.name.folded, each.less_than, each.in_values) for each in table.partitions]
    return parted and (parted.type, parted.expr, parted.columns, bounds)


def _type(column: Column) -> FieldType:
    kind = column.type
    return replace(kind, flags=kind.flags & (NOT_NULL | UNSIGNED), elements=kind.elements or None)


def _generated(table: Table) -> list[tuple[str, FieldType]]:
    return [(e.generated_expr_string, _type(e)) for e in table.columns if e.generated_stored]


def _value_of_older_rows(column: Column) -> str:
    """Return the value that rows show in a column that was added after them, or "" if unknown."""
    if column.type.kind == BIT and column.origin_default_bit is not None:
        return f"x'{base64.b64decode(column.origin_default_bit).hex()}'"
    if column.origin_default is None:
        return "" if column.has(NOT_NULL) else "NULL"
    text = str(column.origin_default)
    if column.type.kind in MOMENTS and text.upper() in ("CURRENT_DATE", "CURRENT_TIMESTAMP"):
        return text
    is_utc = column.type.kind == TIMESTAMP and not text.startswith("0000")
    return string_literal(text).join(FROM_UTC) if is_utc else string_literal(text)


def _is_near_repeat(column: str, zone: str) -> str:
    """Return a condition that clocks are set back near a TIMESTAMP; it holds in any session."""
    local = f"CONVERT_TZ({column}, @@time_zone, {zone})"
    ends = (f"CONVERT_TZ({local} {sign} INTERVAL 3 HOUR, {zone}, '{UTC}')" for sign in "-+")
    return f"TIMESTAMPDIFF(MINUTE, {', '.join(ends)}) > 360"


def _successor(
    kind: int, old: Sequence[PartitionDefinition], live: Sequence[PartitionDefinition]
) -> int | None:
    """Return the position in `live` of the partition that now takes the rows of `old[-1]`.

    Return `len(live)` if none does, and None if the partition was replaced rather than dropped.
    """
    if kind == RANGE and all(each.less_than != old[-1].less_than for each in live):
        return sum(_is_below(each.less_than or [], old) for each in live)
    values = [each.in_values or [["DEFAULT"]] for each in (*live, old[-1])]
    if kind == LIST and not any(row in each for each in values[:-1] for row in values[-1]):
        return next((at for at, e in enumerate(values[:-1]) if ["DEFAULT"] in e), len(live))
    return None


def _is_below(bound: list[str], old: Sequence[PartitionDefinition]) -> bool:
    """Return whether a RANGE bound is below that of `old[-1]`. Text depends on a collation."""

    def order(values: list[str]) -> list[tuple[bool, list[int]]] | None:
        if not all(re.fullmatch(r"-?\d+|'\d{4}-[\d :.-]+'|MAXVALUE", e) for e in values):
            return None
        return [(e == "MAXVALUE", [*map(int, re.findall(r"^-\d+|\d+", e))]) for e in values]

    own, other = order(bound), order(old[-1].less_than or [])
    if own is not None and other is not None:
        return own < other
    return old[-1].less_than == ["MAXVALUE"] or any(each.less_than == bound for each in old)
