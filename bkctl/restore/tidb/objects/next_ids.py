"""Makes sure that a restored table or sequence does not allocate an ID that was used before.

CREATE TABLE sets most counters. It cannot set an AUTO_INCREMENT value of 2^63 or more, or the row
ID counter of a table with AUTO_ID_CACHE=1. A backup taken by br can also have a counter that is
lower than the IDs in the rows, if the table was renamed into another database.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from msgspec.structs import replace

from bkctl.clients.sql import SqlClient, StatementRejectedError
from bkctl.tidb.schema.allocators import auto_random_mask, row_id_mask
from bkctl.tidb.schema.counters import MAX_SIGNED, MAX_UNSIGNED
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.partial_indexes import without_partial_indexes
from bkctl.tidb.schema.sequences import last_value
from bkctl.tidb.schema.table_info import AUTO_INCREMENT, UNSIGNED, Table
from bkctl.tidb.values.decode_column import INTEGER_BITS


def largest_id(table: Table) -> int:
    """Return the highest value that a table's AUTO_INCREMENT counter can have."""
    column = table.auto_increment_column
    return MAX_UNSIGNED if column is not None and column.has(UNSIGNED) else MAX_SIGNED


def _last_id(table: Table) -> int:
    """Return the highest value of an integer AUTO_INCREMENT column's type, or else 0."""
    column = table.auto_increment_column
    if column is None or column.type.kind not in INTEGER_BITS:
        return 0
    return (1 << INTEGER_BITS[column.type.kind] - (not column.has(UNSIGNED))) - 1


def with_ids_in_use(sql: SqlClient, name: str, table: Table, *, is_doubted: bool) -> Table:
    """Return the table definition with its doubtful ID counters raised above the restored rows.

    All are doubtful if the backup `is_doubted`. Otherwise only one that has allocated nothing is,
    as during an import: any other is behind the rows only if the user has lowered it with FORCE.
    The highest IDs in use are queried from the restored table `name`.
    """

    def next_after(column: str, recorded: int, mask: int | None = None) -> int:
        if recorded > 1 and not is_doubted:
            return recorded
        rows = f"{name}{without_partial_indexes(table)}"
        query = f"SELECT MAX({column}) FROM {rows}"
        if mask is None and recorded > 1 and (last := _last_id(table)) > recorded:
            # A stray row with the last possible ID is the usual reason to lower a counter.
            query += f" WHERE {column} < {last}"
        elif mask is not None:
            query = f"SELECT MAX({column} & {mask}) FROM {rows} WHERE {column} > 0"
        used = (int(each) + 1 for (each,) in sql.rows(query) if each is not None)
        return max(recorded, min(next(used, 0), mask or largest_id(table)))

    wanted = table
    if (column := table.auto_increment_column) is not None:
        next_id = next_after(quoted(column.name.text), table.auto_inc_id)
        wanted = replace(wanted, auto_inc_id=next_id)
    if not table.is_clustered:
        field = "auto_inc_id_extra" if table.auto_inc_id_extra else "auto_inc_id"
        least = getattr(wanted, field)
        next_id = next_after("_tidb_rowid", getattr(table, field), row_id_mask(table, least))
        wanted = replace(wanted, **{field: max(least, next_id)})
    if table.auto_random_bits:
        key = quoted(table.primary_columns[0].name.text)
        next_id = next_after(key, table.auto_rand_id, auto_random_mask(table))
        wanted = replace(wanted, auto_rand_id=next_id)
    return wanted


def raise_counters(sql: SqlClient, name: str, wanted: Table, created: Table) -> None:
    """Advance a restored table's ID counters, so that no ID is reused.

    `name` is the table's quoted name. `wanted` is a table definition with the required counter
    values, and `created` is one with the current values. The caller has to read the counters back
    and check them with `find_low_counters`.
    """
    next_id, next_row_id = _next_ids(wanted)
    created_id, created_row_id = _next_ids(created)
    if created.auto_inc_id_extra:
        if next_row_id > created_row_id:
            _raise_row_ids(sql, name, created, next_row_id)
    else:
        next_id, created_id = max(next_id, next_row_id), max(created_id, created_row_id)
    if next_id > created_id:
        sql.rows(f"ALTER TABLE {name} AUTO_INCREMENT={next_id}")
    if wanted.auto_random_bits and wanted.auto_rand_id > max(created.auto_rand_id, 1):
        sql.rows(f"ALTER TABLE {name} AUTO_RANDOM_BASE={wanted.auto_rand_id}")


def find_low_counters(wanted: Table, found: Table) -> Iterator[str]:
    """Yield a message for each ID counter or sequence value of a restored table that is too low.

    `found` is the table in the cluster, and `wanted` has the required values.
    """
    if wanted.sequence is not None:
        last, found_last = last_value(wanted), last_value(found)
        if found_last < last if wanted.sequence.increment > 0 else found_last > last:
            yield f"the sequence would continue after {found_last} instead of {last}"
        return
    for what, needed, actual in zip(
        ("AUTO_INCREMENT value", "row ID", "AUTO_RANDOM value"),
        (*_next_ids(wanted), wanted.auto_rand_id),
        (*_next_ids(found), found.auto_rand_id),
        strict=True,
    ):
        if max(actual, 1) < needed:
            yield f"the table's next {what} would be {actual} instead of {needed}"


def _next_ids(table: Table) -> tuple[int, int]:
    """Return the next AUTO_INCREMENT value and the next row ID; each is 1 if it is not used."""
    next_id = table.auto_inc_id if table.auto_increment_column is not None else 1
    next_row_id = 1 if table.is_clustered else table.auto_inc_id_extra or table.auto_inc_id
    return next_id, next_row_id


def _raise_row_ids(sql: SqlClient, name: str, table: Table, next_row_id: int) -> None:
    """Advance a table's `_tidb_rowid` counter to at least `next_row_id`.

    This is needed if the table does not share that counter with AUTO_INCREMENT. It works by
    inserting a row with a high row ID and rolling back, which does not reset the counter.
    """
    # Explicit values keep the insert from using up an AUTO_INCREMENT value or a sequence's value.
    values = {
        quoted(each.name.text): "1" if each.has(AUTO_INCREMENT) else "NULL"
        for each in table.columns
        if each.has(AUTO_INCREMENT) or each.default_is_expr
    }
    values["_tidb_rowid"] = str(next_row_id - 1)
    insert = (
        f"INSERT IGNORE INTO {name} ({', '.join(values)}) VALUES ({', '.join(values.values())})"
    )
    sql.rows("SET SESSION tidb_opt_write_row_id = 1")
    sql.rows("BEGIN")
    # TiDB raises the counter before it builds the index entries, which may reject this row.
    with suppress(StatementRejectedError):
        sql.rows(insert)
    sql.rows("ROLLBACK")
    sql.rows("SET SESSION tidb_opt_write_row_id = 0")
