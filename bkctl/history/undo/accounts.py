"""Finds the accounts that an undo creates, drops or resets. It reads only their names."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec import Struct

type AccountChange = tuple[str, int]
"""An account as SQL, and the number of rows that a statement adds to mysql.user for it."""

_OWN_ROWS = ("user", "db", "tables_priv", "columns_priv", "global_priv", "global_grants")
ACCOUNT_COLUMNS = {
    **{f"mysql.{name}": ("user", "host") for name in (*_OWN_ROWS, "default_roles")},
    "mysql.role_edges": ("to_user", "to_host"),
}
"""The privilege tables, each with the columns that name the account to which a row belongs."""

_TOTALS = (
    "SELECT account, SUM(added) AS total, SUM(steps) FROM accounts GROUP BY account "
    "HAVING SUM(steps) > 0 ORDER BY total > 0 DESC, total < 0 DESC, account"
)


class AccountColumns(Struct, frozen=True):
    """The positions of an account's `user` and `host` in the rows of a privilege table."""

    user: int
    host: int
    defines_accounts: bool

    @classmethod
    def of(cls, table: str, places: Mapping[str, int]) -> AccountColumns | None:
        """Return the positions among a table's columns, or None for a table without accounts."""
        names = ACCOUNT_COLUMNS.get(table.lower())
        if names is None or not places.keys() >= {*names}:
            return None
        return cls(places[names[0]], places[names[1]], table.lower() == "mysql.user")

    def changes(self, old: Sequence[str] | None, new: Sequence[str] | None) -> list[AccountChange]:
        """Return what a statement does that replaces the row `old` with the row `new`."""
        return [
            (f"{row[self.user]}@{row[self.host]}", added * self.defines_accounts)
            for row, added in ((old, -1), (new, 1))
            if row
        ]


class ChangedAccounts:
    """The accounts that an undo's statements change, in its scratch database."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.execute("CREATE TABLE accounts (account, added, steps)")

    def add(self, changes: Iterable[AccountChange]) -> None:
        """Count the changes of a statement."""
        self._insert((account, added, 1) for account, added in changes)

    def subtract(self, changes: Iterable[AccountChange]) -> None:
        """Take back the changes of a statement that does not run."""
        self._insert((account, -added, -1) for account, added in changes)

    def add_all(self, other: ChangedAccounts) -> None:
        """Count the changes of another plan."""
        self._insert(other._database.execute(_TOTALS))

    def clear(self) -> None:
        """Take back all changes."""
        self._database.execute("DELETE FROM accounts")

    def __iter__(self) -> Iterator[tuple[str, str]]:
        """Yield each account with its action, in the order `create`, `drop`, `reset`."""
        for account, added, _ in self._database.execute(_TOTALS):
            yield account, "create" if added > 0 else "drop" if added < 0 else "reset"

    def _insert(self, rows: Iterable[tuple[str, int, int]]) -> None:
        self._database.executemany("INSERT INTO accounts VALUES (?, ?, ?)", rows)
