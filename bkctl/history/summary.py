"""Counts the rows that each transaction inserted, updated and deleted in each table."""

from __future__ import annotations

import heapq
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import groupby

from msgspec import Struct

from bkctl.history.changes import DELETE, INSERT, UPDATE, ChangeBatch


class RowCounts(Struct, frozen=True):
    """The numbers of rows that a transaction changed in one table."""

    table: str
    inserted: int
    updated: int
    deleted: int


class Transaction(Struct, frozen=True):
    """A committed transaction, whose ID is its start timestamp."""

    commit_ts: int
    start_ts: int
    tables: list[RowCounts]

    @property
    def rows(self) -> int:
        """The number of changed rows in all tables."""
        return sum(each.inserted + each.updated + each.deleted for each in self.tables)


class Transactions:
    """The transactions that made some changes, kept in `database`."""

    def __init__(
        self, database: sqlite3.Connection, batches: Iterable[ChangeBatch], net_ts: int | None
    ) -> None:
        """Count the changes. With `net_ts`, they all count as one transaction at that time."""
        self._database = database
        database.execute(
            "CREATE TABLE counts (commit_ts, start_ts, name, operation, rows,"
            " PRIMARY KEY (commit_ts, start_ts, name, operation)) WITHOUT ROWID"
        )
        for batch in batches:
            name = batch.definition.info.full_name
            counted = Counter(
                (net_ts or each.commit_ts, each.start_ts, each.operation) for each in batch.changes
            )
            database.executemany(
                "INSERT INTO counts VALUES (?, ?, ?, ?, ?)"
                " ON CONFLICT (commit_ts, start_ts, name, operation)"
                " DO UPDATE SET rows = rows + excluded.rows",
                [(*key[:2], name, key[2], rows) for key, rows in counted.items()],
            )

    def __iter__(self) -> Iterator[Transaction]:
        """Yield the transactions in the order of their commits."""
        rows = self._database.execute("SELECT * FROM counts ORDER BY commit_ts, start_ts, name")
        for (commit_ts, start_ts), own in groupby(rows, lambda row: row[:2]):
            tables = []
            for name, group in groupby(own, lambda row: row[2]):
                counts = Counter({row[3]: row[4] for row in group})
                tables.append(RowCounts(name, counts[INSERT], counts[UPDATE], counts[DELETE]))
            yield Transaction(commit_ts, start_ts, tables)

    def median_rows(self) -> int:
        """Return the number of rows that a typical transaction changed, or 0 if there is none."""
        sizes = Counter(each.rows for each in self)
        remaining = (sizes.total() + 1) // 2
        for rows in sorted(sizes):
            remaining -= sizes[rows]
            if remaining <= 0:
                return rows
        return 0

    def largest(self, count: int) -> list[Transaction]:
        """Return the transactions that changed the most rows, the largest first."""
        return heapq.nlargest(count, self, key=lambda each: each.rows)
