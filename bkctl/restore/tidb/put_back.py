"""Writes the statements that copy the rows of restored partitions into the live table.

EXCHANGE PARTITION would discard the rows that were written since, and TiDB refuses it for a table
with a global index. INSERT IGNORE would hide the rows that fit no partition. The rows are therefore
inserted in batches, with an ON DUPLICATE KEY clause that changes nothing.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from bkctl.clients.release import Release
from bkctl.restore.tidb.select_tables import ChosenTable
from bkctl.tidb.schema.ddl import LIST, RANGE, partition_definition, quoted
from bkctl.tidb.schema.table_info import PRIMARY, PartitionDefinition, Table
from bkctl.tidb.values.decode_column import BIT, ENUM, SET
from bkctl.tidb.values.table_decoder import data_columns

_BATCH_ROWS = 10_000
_HAS_REORGANIZE = Release(7, 0)
_SESSION = (
    "SET SESSION autocommit = 1, time_zone = '+00:00', allow_auto_random_explicit_insert = 1, "
    "sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES'"
)


def put_back_statements(copy: ChosenTable, live: Table, release: Release | None) -> Iterator[str]:
    """Yield the statements that add the dropped partitions of `copy` to `live`, and its rows."""
    source, target = quoted(*copy.new_name), quoted(*copy.old_name)
    present = {each.name.folded for each in data_columns(live)}
    names = [quoted(e.name.text) for e in data_columns(copy.table) if e.name.folded in present]
    if not names:
        return
    yield _SESSION
    for change in _partition_changes(copy, live):
        # Without REORGANIZE, the rows go to the partition that has taken over their values.
        if change.startswith("ADD") or release is None or release >= _HAS_REORGANIZE:
            yield f"ALTER TABLE {target} {change}"
    shard, columns = _shard_column(copy.table), ", ".join(names)
    batch = f"BATCH ON {source}.{quoted(shard)} LIMIT {_BATCH_ROWS} " if shard else ""
    yield (
        f"{batch}INSERT INTO {target} ({columns}) SELECT {columns} FROM {source} "
        f"ON DUPLICATE KEY UPDATE {target}.{names[-1]} = {target}.{names[-1]}"
    )


def describe_lost_columns(copy: ChosenTable, live: Table) -> Iterator[str]:
    """Yield a note for each column of `copy` that the statements leave out."""
    present = {each.name.folded for each in data_columns(live)}
    for each in data_columns(copy.table):
        if each.name.folded not in present:
            yield (
                f"the live table has no column {each.name.text!a}; if it was renamed, add it to "
                "the INSERT statement"
            )


def _shard_column(table: Table) -> str:
    """Return the indexed column by which TiDB can divide the rows into batches, or ""."""
    if not table.is_clustered:
        return "_tidb_rowid"
    columns = table.cols or []
    keys = [columns[e.columns[0].offset] for e in table.indexes if e.is_primary]
    keys = keys or [each for each in columns if each.has(PRIMARY)]
    return next((e.name.text for e in keys if e.type.kind not in (BIT, ENUM, SET)), "")


def _partition_changes(copy: ChosenTable, live: Table) -> Iterator[str]:
    """Yield the ALTER TABLE clauses that create the restored partitions which `live` lacks."""
    old, new = copy.table.partition, live.partition
    if not (old and new) or (old.type, old.expr, old.columns) != (new.type, new.expr, new.columns):
        return
    names = {each.name.folded for each in live.partitions}
    by_successor: dict[int, list[PartitionDefinition]] = {}
    for number, each in enumerate(copy.table.partitions):
        if each.id in copy.partition_ids and each.name.folded not in names:
            at = _successor(old.type, copy.table.partitions[: number + 1], live.partitions)
            if at is not None:
                by_successor.setdefault(at, []).append(each)
    for at, dropped in by_successor.items():
        successor = live.partitions[at : at + 1]
        parts = ", ".join(partition_definition(old.type, each) for each in (*dropped, *successor))
        if successor:
            yield f"REORGANIZE PARTITION {quoted(successor[0].name.text)} INTO ({parts})"
        else:
            yield f"ADD PARTITION ({parts})"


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
