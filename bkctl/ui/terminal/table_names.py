"""Hold the table and index names that the current command uses when it displays keys."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bkctl.tidb.schema.table_names import TableNames

_known: TableNames | None = None


def use(names: TableNames | None) -> None:
    """Set the table and index names that later output shows in place of IDs.

    If `names` is None, the IDs are shown.
    """
    global _known
    _known = names


def is_known() -> bool:
    """Return whether TiDB table names have been loaded, so that keys can be shown with them."""
    return _known is not None


def table_name(table_id: int) -> str | None:
    """Return the name of a table or partition, or None if it is unknown."""
    return None if _known is None else _known.tables.get(table_id)


def known() -> TableNames | None:
    """Return the TiDB table and index names that this command has read, or None if it has not."""
    return _known


def index_name(table_id: int, index_id: int) -> str | None:
    """Return the name of an index, or None if it is unknown."""
    return None if _known is None else _known.indexes.get((table_id, index_id))
