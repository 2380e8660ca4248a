"""Describe keys that a base backup and a log cannot restore."""

from __future__ import annotations

from msgspec import Struct

from bkctl.keys import KeySet
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.user_data import private
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice


class LogGap(Struct, frozen=True):
    """Keys that a base backup and a log cannot, or may not, restore to the selected time.

    If they are the entries of an index, `index` has the IDs of its table and of the index.
    `is_inferred` means that a corrupt log file could cause the same signs.
    """

    keys: KeySet
    reason: str
    index: tuple[int, int] | None = None
    is_inferred: bool = False
    kind: Kind = Kind.LOG_GAP

    @property
    def notice(self) -> Notice:
        """The fact for the verdict."""
        return Notice(self.kind, {"reason": self.reason}, self.keys)


def describe_table(table: TableInfo) -> str:
    """Name a table in a message."""
    return f"table {private(quoted(table.database.name, table.name))}"


def describe_index(name: str, table: TableInfo) -> str:
    """Name an index in a message."""
    return f"index {private(quoted(name))} of {describe_table(table)}"
