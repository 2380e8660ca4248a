"""Select the tables that a command works on."""

from __future__ import annotations

import re
from collections.abc import Iterable

from bkctl.errors import NoSuchTableError
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.table_filter import TableFilter
from bkctl.user_data import private

# A stamp without a letter can be the date in the name of a user's table, which is never skipped.
_TEMPORARY = re.compile(r"_restoring_(?![0-9]{6})[0-9a-f]{6}_[0-9]+\Z")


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
    if not (selected := _without_temporary([e for e in tables if e.matches(wanted)], wanted)):
        raise NoSuchTableError(
            f"--filter {private(' '.join(wanted.texts))}: no table fits this filter{when}; check "
            "the spelling"
        )
    names = ((each.database.name, each.name) for each in selected)
    wanted.check_used((*names, *((each, "") for each in databases)))
    return selected


def _without_temporary(tables: list[TableInfo], wanted: TableFilter) -> list[TableInfo]:
    """Skip the temporary tables of unfinished restores that only a wildcard selects, and say so.

    `tables` can have several definitions of a table. One with another name keeps the table.
    """
    if wanted.on_skipped is None:
        return tables
    kept = {
        each.id
        for each in tables
        if not _TEMPORARY.search(each.name)
        or wanted.mentions("restoring", each.database.name, each.name)
    }
    if names := sorted({each.full_name for each in tables if each.id not in kept}):
        wanted.on_skipped(
            f"--filter: the temporary tables of an unfinished restore are skipped: "
            f"{private(', '.join(names))}; to select one, name it in another --filter"
        )
    return [each for each in tables if each.id in kept]
