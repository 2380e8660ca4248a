"""The names of tables in what a command shows; each command begins without any."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bkctl.tidb.schema.table_names import TableNames

_known: TableNames | None = None


def use(names: TableNames | None) -> None:
    """Call tables and indexes by these names from now on, or by their numbers."""
    global _known
    _known = names


def is_known() -> bool:
    """Whether any names are known."""
    return _known is not None


def table_name(table_id: int) -> str | None:
    """What a table or partition is called, if that is known."""
    return None if _known is None else _known.tables.get(table_id)


def index_name(table_id: int, index_id: int) -> str | None:
    """What an index is called, if that is known."""
    return None if _known is None else _known.indexes.get((table_id, index_id))
