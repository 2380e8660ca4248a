"""Renames CHECK constraints, whose names TiDB requires to be unique within a database."""

from __future__ import annotations

from collections.abc import Set
from itertools import count

from msgspec.structs import replace

from bkctl.tidb.schema.table_info import Name, Table
from bkctl.user_data import private

_MAX_NAME_LENGTH = 64


def with_unique_check_names(
    table: Table, table_name: str, taken: Set[str]
) -> tuple[Table, list[str]]:
    """Rename a table's CHECK constraints so that their names are unique within the database.

    `taken` has the lower-case names that other tables already use. New names have TiDB's form,
    `<table_name>_chk_1`. Return the new table definition, and a warning for the user about each
    rename.
    """
    own = {each.name.folded for each in table.constraints}
    if own.isdisjoint(taken):
        return table, []
    suffixes = (f"_chk_{number}" for number in count(1))
    names = (Name(table_name[: _MAX_NAME_LENGTH - len(each)] + each) for each in suffixes)
    free = (each for each in names if each.folded not in taken and each.folded not in own)
    constraints, notes = [], []
    for constraint in table.constraints:
        name = next(free) if constraint.name.folded in taken else constraint.name
        constraints.append(replace(constraint, name=name))
        if name != constraint.name:
            notes.append(
                f"CHECK constraint {private(ascii(constraint.name.text))} is named "
                f"{private(ascii(name.text))}, because another table in the database has a "
                "constraint with the original name"
            )
    return replace(table, constraint_info=constraints), notes
