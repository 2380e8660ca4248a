"""Finds the keys to which later transactions may have moved the rows that are in conflict."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator

_SCHEMA = """
    CREATE TABLE exchanges (
        ts INTEGER, id INTEGER, token, PRIMARY KEY (ts, id, token)
    ) WITHOUT ROWID;
    CREATE INDEX by_exchange ON exchanges (token);
    -- From the time `reached_at` on, the row may be one of the conflicts.
    CREATE TABLE exchanged (id INTEGER PRIMARY KEY, name, condition, is_conflict, reached_at)
"""
# The walk alternates between the rows and tokens of one commit.
_SPREAD = """
    WITH RECURSIVE walk (id, token) AS (
        SELECT id, NULL FROM exchanges CROSS JOIN exchanged USING (id)
        WHERE ts = :ts AND reached_at <= :ts
        UNION SELECT CASE WHEN walk.id IS NULL THEN own.id END,
            CASE WHEN walk.id NOT NULL THEN own.token END
        FROM walk CROSS JOIN exchanges AS own
        ON own.ts = :ts AND own.id = walk.id OR own.token = walk.token
    ) UPDATE exchanged SET reached_at = :ts
    WHERE id IN (SELECT id FROM walk) AND (reached_at IS NULL OR reached_at > :ts)
"""
_CANDIDATES = """
    SELECT name, condition FROM exchanged
    WHERE reached_at NOT NULL AND condition NOT NULL AND NOT is_conflict
"""


class Whereabouts:
    """Tracks later writes that may have swapped rows, to find where a conflicting row is now."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.executescript(_SCHEMA)

    def add_write(self, id: int, ts: int, tokens: Iterable[bytes]) -> None:
        """Record that a write at `ts` may have swapped row `id` with rows that share a token."""
        for token in tokens:
            self._database.execute("INSERT INTO exchanges VALUES (?, ?, ?)", (ts, id, token))

    def add_row(self, id: int, table: str, where: str | None, conflict_since: int | None) -> None:
        """Register a row that may have been swapped with another.

        `where` is the SQL condition that selects it, or None if it does not exist. `conflict_since`
        is the time of its change if it has a conflict, or else None.
        """
        row = id, table, where, conflict_since is not None, conflict_since
        self._database.execute("INSERT INTO exchanged VALUES (?, ?, ?, ?, ?)", row)

    def candidates(self) -> Iterator[tuple[str, str]]:
        """Yield the table and SQL condition of each key that a conflicting row may have now."""
        run = self._database.execute
        for (ts,) in run("SELECT DISTINCT ts FROM exchanges ORDER BY ts"):
            run(_SPREAD, {"ts": ts})
        return iter(run(_CANDIDATES))
