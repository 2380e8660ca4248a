"""Omits foreign keys from an export if TiDB never enforced them or they cannot be re-created."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ddl import foreign_key_clause, quoted
from bkctl.tidb.schema.table_info import UNSIGNED, ForeignKey, Name, Table


def with_loadable_foreign_keys(
    name: TableName, table: Table, exported: Mapping[TableName, Table]
) -> tuple[Table, list[str]]:
    """Remove the foreign keys that TiDB never enforced, or that could not be created on import.

    `name` is the database and table name of `table`. `exported` has the definitions of all exported
    tables by lower-case name, to look up the referenced tables. Return the new definition of
    `table`, and a warning for the user about each removed foreign key.
    """
    kept, notes = [], []
    for key in table.foreign_keys:
        database = key.database.text or name[0]
        parent = exported.get((database.lower(), key.table.folded))
        if not key.is_enforced:
            why = "TiDB never enforced it; to enforce it"
        elif parent is not None and not _has_matching_types(key, table, parent):
            why = "its columns and the referenced columns have different types; after aligning them"
        else:
            kept.append(key)
            continue
        constraint = foreign_key_clause(key, quoted(database, key.table.text))
        notes.append(
            f"foreign key {key.name.text!a} is left out, because {why}, run: "
            f"ALTER TABLE {quoted(*name)} ADD {constraint}"
        )
    return replace(table, fk_info=kept), notes


def _has_matching_types(key: ForeignKey, child: Table, parent: Table) -> bool:
    """Return whether a foreign key's columns have the same types as the columns they reference.

    CREATE TABLE requires this, but MODIFY COLUMN may have changed the types since.
    """
    return _types(child, key.cols) == _types(parent, key.ref_cols)


def _types(table: Table, names: list[Name] | None) -> list[object]:
    types = {
        each.name.folded: (each.type.kind, each.has(UNSIGNED), each.type.collation)
        for each in table.columns
    }
    return [types.get(each.folded) for each in names or ()]
