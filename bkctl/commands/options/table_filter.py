"""The option of commands that know TiDB's tables: which of them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework.declare import option

if TYPE_CHECKING:
    from bkctl.tidb.table_filter import TableFilter

Filter = Annotated[
    list[str] | None,
    option(
        "--filter",
        metavar="DB.TABLE",
        help="Only matching tables, in br's syntax: 'db.*', '!db.log_*', '/^a/./b$/', @FILE. Of "
        "several the last that fits decides.",
    ),
]


def table_filter(rules: list[str] | None) -> TableFilter | None:
    """What the rules say; None without any. UsageError for one that is none."""
    if not rules:
        return None
    from bkctl.tidb.table_filter import TableFilter

    return TableFilter.parse(rules)
