"""Select the tables that a command works on."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.errors import NoSuchTableError
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.table_filter import TableFilter
from bkctl.user_data import private


def select_tables(
    tables: Iterable[TableInfo],
    wanted: TableFilter | None,
    databases: Iterable[str] = (),
    when: str = "",
) -> list[TableInfo]:
    """Return those `tables` that the filter selects, or without a filter all but system tables.

    Raise NoSuchTableError, with `when`, if the filter selects none. Otherwise report each rule that
    selects neither a table nor one of `databases`.
    """
    if wanted is None:
        return [each for each in tables if not each.database.is_system]
    if not (selected := [each for each in tables if each.matches(wanted)]):
        raise NoSuchTableError(
            f"--filter {private(' '.join(wanted.texts))}: no table fits this filter{when}; check "
            "the spelling"
        )
    names = ((each.database.name, each.name) for each in selected)
    wanted.check_used((*names, *((each, "") for each in databases)))
    return selected
