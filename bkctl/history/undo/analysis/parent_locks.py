"""Recognizes the locks that foreign key checks have left on parent rows.

A transaction locks the parent of each row that it inserts, or whose reference it changes. An UPDATE
that changes no value leaves the same lock on the row, but also locks its unique index entries.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

from bkctl.history.changes import ChangeBatch
from bkctl.history.model import History, KeyHistory, OmitsLocks
from bkctl.history.undo.analysis.index_entries import unique_entry
from bkctl.history.undo.analysis.table_writes import TableWrites
from bkctl.history.undo.decide import Row
from bkctl.history.undo.rules.constraints import Constraints, Role
from bkctl.history.undo.statements import TableStatements, key_of
from bkctl.tidb.tablecodec import INDEX_SIZE

_SCHEMA = """
    CREATE TABLE checks (txn, token, PRIMARY KEY (txn, token)) WITHOUT ROWID;
    CREATE TABLE entries (prefix, entry, txn, key, PRIMARY KEY (prefix, entry, txn)) WITHOUT ROWID;
    CREATE TABLE updated (txn, key, PRIMARY KEY (txn, key)) WITHOUT ROWID
"""
_AFTER_ENTRIES = b"\xff"
_LOCKED_ROWS = """
    SELECT key, (SELECT after FROM writes WHERE id < w.id AND NOT is_lock ORDER BY id DESC), key,
        NULL, txn
    FROM writes AS w WHERE is_lock AND NOT is_vacant AND txn IN (SELECT txn FROM checks)
"""


class ParentLocks:
    """Distinguishes the locks of foreign key checks on parent rows from other row locks.

    `tables` has the names of the child tables whose changes were added so far.
    """

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self.tables: set[str] = set()
        database.executescript(_SCHEMA)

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

    def find_updates(self, history: History, writes: TableWrites, constraints: Constraints) -> None:
        """Record the locks on a parent table whose transaction also locked a unique entry."""
        run, sql = self._database.execute, writes.sql
        if (index := constraints.unreferenced_index) is None:
            return
        run("DELETE FROM entries")
        for row, _, (txn,) in writes.decoded(_LOCKED_ROWS):
            if row and (entry := unique_entry(sql.model, index, key_of(row), sql.by_name(row))):
                record = entry[:INDEX_SIZE], entry, txn, key_of(row)
                run("INSERT OR IGNORE INTO entries VALUES (?, ?, ?, ?)", record)
        for (prefix,) in run("SELECT DISTINCT prefix FROM entries").fetchall():
            found: Iterable[KeyHistory]
            if isinstance(history, OmitsLocks):
                read = history.lock_reader(prefix + _AFTER_ENTRIES)
                keys = run(
                    "SELECT DISTINCT entry FROM entries WHERE prefix = ? ORDER BY 1", (prefix,)
                )
                found = (KeyHistory(key, None, read(key)) for (key,) in keys)
            else:
                found = history.changed(prefix, prefix + _AFTER_ENTRIES)
            self._database.executemany(
                "INSERT OR IGNORE INTO updated SELECT txn, key FROM entries"
                " WHERE prefix = ? AND entry = ? AND txn = ?",
                ((prefix, each.key, one.start_ts) for each in found for one in each.versions),
            )

    def is_check(self, txn: int, constraints: Constraints, row: Row | None) -> bool:
        """Return whether a child row that `txn` wrote explains its lock on `row`."""
        run, query = self._database.execute, "SELECT 1 FROM checks WHERE txn = ? AND token = ?"
        if (
            not row
            or run("SELECT 1 FROM updated WHERE txn = ? AND key = ?", (txn, key_of(row))).fetchone()
        ):
            return False
        return any(
            role is Role.PARENT and run(query, (txn, token)).fetchone()
            for role, token in constraints.lost_references(row, None)
        )
