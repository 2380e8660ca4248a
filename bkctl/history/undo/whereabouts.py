"""Finds the keys to which later transactions may have moved the rows that are in conflict."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator

_SCHEMA = """
    CREATE TABLE exchanges (id, ts, token, PRIMARY KEY (id, ts, token)) WITHOUT ROWID;
    CREATE INDEX by_exchange ON exchanges (token);
    CREATE TABLE exchanged (id INTEGER PRIMARY KEY, name, condition, conflict_since)
"""
# The walk alternates between rows and tokens, and only goes forward in time.
_CANDIDATES = """
    WITH RECURSIVE walk (node, since) AS (
        SELECT id, conflict_since FROM exchanged WHERE conflict_since NOT NULL
        UNION SELECT CASE WHEN id = node THEN token ELSE id END, ts
        FROM walk JOIN exchanges ON id = node AND ts >= since OR token = node
    ) SELECT name, condition FROM exchanged
    WHERE id IN (SELECT node FROM walk) AND condition NOT NULL AND conflict_since IS NULL
"""


class Whereabouts:
    """The uncertain writes of transactions that are not reverted, and the rows that they wrote."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.executescript(_SCHEMA)

    def add_write(self, id: int, ts: int, tokens: Iterable[bytes]) -> None:
        """Record that a write may have exchanged a row with those that share one of the tokens."""
        for token in tokens:
            self._database.execute("INSERT INTO exchanges VALUES (?, ?, ?)", (id, ts, token))

    def add_row(self, id: int, table: str, where: str | None, conflict_since: int | None) -> None:
        """Add a row with its condition, if it exists; and if it conflicts, when it was changed."""
        row = id, table, where, conflict_since
        self._database.execute("INSERT INTO exchanged VALUES (?, ?, ?, ?)", row)

    def candidates(self) -> Iterator[tuple[str, str]]:
        """Yield the table and condition of each further row that may be one of the conflicts."""
        return iter(self._database.execute(_CANDIDATES))
