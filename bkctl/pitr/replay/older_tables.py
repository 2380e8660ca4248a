"""Decide which tables can take rows and definitions from an older backup of the same cluster.

Tables are matched by ID, so a renamed table is filled, and a truncated one is not: TiDB gives it a
new ID, and its older rows were deleted on purpose.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct

from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo
from bkctl.tidb.schema.table_info import NOT_NULL, read_model
from bkctl.tidb.tablecodec import hash_range


class TableMatch(Struct, frozen=True):
    """The keys of tables that cannot be filled, with `reasons`, and of those `dropped` since."""

    refused: KeySet
    reasons: tuple[str, ...]
    dropped: KeySet


def match_tables(
    tables: Sequence[TableInfo], older: Iterable[TableInfo], holes: KeySet
) -> TableMatch:
    """Compare the `tables` that have keys in `holes` with the tables of the older backup."""
    owners = {each: table for table in older for each in table.physical_ids}
    refused, reasons = list[int](), list[str]()
    for table in tables:
        for physical_id, name in table.physical_names.items():
            if holes & keys_of_ids([physical_id]) and (
                reason := _find_obstacle(table, owners.get(physical_id))
            ):
                refused.append(physical_id)
                reasons.append(f"table {name}: not filled: {reason}")
    dropped = owners.keys() - {each for table in tables for each in table.physical_ids}
    return TableMatch(keys_of_ids(refused), tuple(reasons), keys_of_ids(dropped))


def superseded_definitions(schemas: SchemaReader, filled: KeySet) -> KeySet:
    """Return the `filled` meta keys that define a database or table which is also defined later.

    The later definition has the same name, as after TRUNCATE, or the same ID, as after RENAME.
    """
    entries: list[tuple[bytes, tuple[object, ...]]] = [
        (hash_range(b"DBs", b"DB:%d" % each.id)[0], (each.name.lower(),))
        for each in schemas.databases
    ]
    for table in schemas.all_tables(keep_unreadable=True) if filled else ():
        key = hash_range(b"DB:%d" % table.database.id, b"Table:%d" % table.id)[0]
        entries.append((key, (table.id, (table.database.id, table.name.lower()))))
    later = {mark for key, marks in entries if key not in filled for mark in marks}
    return KeySet.of(
        KeyRange(key, key + b"\0")
        for key, marks in entries
        if key in filled and not later.isdisjoint(marks)
    )


def _find_obstacle(table: TableInfo, older: TableInfo | None) -> str:
    """Return why TiDB would misread the rows of `older` as rows of `table`, or an empty string."""
    if older is None:
        return (
            "the older backup has no table with its ID, so it was created, truncated or "
            "repartitioned since"
        )
    if older.id != table.id:
        return "a partition was exchanged since the older backup"
    now, then = (
        {column.id: column for column in read_model(each.document, each.full_name).columns}
        for each in (table, older)
    )
    # TiDB changes a column's type by replacing it with a column that has a new ID.
    added = [each for id_, each in now.items() if id_ not in then and not each.is_virtual]
    if added and any(id_ not in now and not each.is_virtual for id_, each in then.items()):
        return f"column {added[0].name.text!a} may have changed its type since the older backup"
    for id_, column in now.items():
        if id_ in then and column.has(NOT_NULL) and not then[id_].has(NOT_NULL):
            return f"column {column.name.text!a} has become NOT NULL since the older backup"
    return ""
