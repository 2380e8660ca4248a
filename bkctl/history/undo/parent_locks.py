"""Recognizes the locks that foreign key checks have left on parent rows.

A transaction locks the parent of each row that it inserts, or whose reference it changes.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

from bkctl.history.changes import ChangeBatch
from bkctl.history.undo.constraints import Constraints, Role
from bkctl.history.undo.decide import Row
from bkctl.history.undo.statements import TableStatements


class ParentLocks:
    """Distinguishes the locks of foreign key checks on parent rows from other row locks.

    `tables` has the names of the child tables whose changes were added so far.
    """

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self.tables: set[str] = set()
        database.execute("CREATE TABLE checks (txn, token, PRIMARY KEY (txn, token)) WITHOUT ROWID")

    def add(
        self, sql: TableStatements, constraints: Constraints, batches: Iterable[ChangeBatch]
    ) -> None:
        """Record the foreign key values that each transaction has written to a child table."""
        self.tables.add(sql.name.lower())
        for batch in batches:
            puts = [each for each in batch.changes if each.after]
            images = [(each.key, one) for each in puts for one in (each.before, each.after) if one]
            rows = iter(sql.decode(images) if images else ())
            for each in puts:
                before = next(rows) if each.before else None
                gained = constraints.lost_references(next(rows), before)
                self._database.executemany(
                    "INSERT OR IGNORE INTO checks VALUES (?, ?)",
                    [(each.start_ts, token) for role, token in gained if role is Role.CHILD],
                )

    def is_check(self, txn: int, constraints: Constraints, row: Row | None) -> bool:
        """Return whether `txn` wrote a child row of `row`, which explains its lock on `row`."""
        query = "SELECT 1 FROM checks WHERE txn = ? AND token = ?"
        return any(
            role is Role.PARENT and self._database.execute(query, (txn, token)).fetchone()
            for role, token in constraints.lost_references(row, None)
        )
