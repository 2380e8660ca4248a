"""Keeps the writes to one table in a scratch database, and reads them back row by row."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from msgspec import Struct

from bkctl.codec.tso import compose
from bkctl.history.changes import BATCH_BYTES, BATCH_ROWS, changed_rows
from bkctl.history.model import History, Version
from bkctl.history.schemas import PhysicalTable
from bkctl.history.undo.decide import Author, Row, Write
from bkctl.history.undo.row_ids import rows_by_original_id
from bkctl.history.undo.statements import TableStatements

SCHEMA = """
    -- In the order of keys and commits. A lock has no images; `is_vacant` if the key had no row.
    CREATE TABLE writes (
        id INTEGER PRIMARY KEY, key, ts, txn, author, is_lock, is_vacant, before, after, doubt
    );
    -- The write `target` has put a row under its key that the write `source` took from another.
    CREATE TABLE moves (target INTEGER PRIMARY KEY, source UNIQUE);
    -- Writes that may have exchanged rows with each other share a token.
    CREATE TABLE uncertain (id INTEGER, token, PRIMARY KEY (id, token)) WITHOUT ROWID;
    -- Deletes and inserts that are known to be no part of a move or a replacement.
    CREATE TABLE unrelated (id INTEGER PRIMARY KEY);
    -- Later updates that are assumed to have kept their row, although their transaction moved rows.
    CREATE TABLE assumed (id INTEGER PRIMARY KEY);
    -- Updates that have changed a column which was dropped since.
    CREATE TABLE hidden_changes (id INTEGER PRIMARY KEY);
    -- From the time `ts` on, a key holds the row `identity`. Until then, a key is its own identity.
    CREATE TABLE tenants (key, ts, identity, PRIMARY KEY (key, ts)) WITHOUT ROWID;
    CREATE TABLE by_identity (identity, ts, id, PRIMARY KEY (identity, ts)) WITHOUT ROWID;
    -- The keys that an earlier undo has left as they were, and that nobody else has written.
    CREATE TABLE reverted_keys (key PRIMARY KEY) WITHOUT ROWID
"""
_TABLES = (
    *("writes", "moves", "uncertain", "unrelated", "assumed", "hidden_changes"),
    *("tenants", "by_identity", "reverted_keys"),
)
# This many recent commits indicate a running application, and not a few manual corrections.
_BUSY_TRANSACTIONS, _BUSY_TIME = 10, compose(60_000)
_TENANT = """coalesce((
    SELECT identity FROM tenants WHERE tenants.key = w.key AND tenants.ts {} w.ts
    ORDER BY tenants.ts DESC LIMIT 1
), w.key)"""
_WRITE = """w.ts, w.author, w.is_lock, EXISTS (SELECT 1 FROM uncertain WHERE uncertain.id = w.id),
    w.id, w.txn, w.id IN hidden_changes, w.id IN unrelated, w.id IN assumed"""
_IN_PLACE = f"""
    SELECT w.key, w.before, w.key, w.after, w.key, w.doubt, {_WRITE} FROM writes AS w ORDER BY id
"""
_WITH_MOVES = f"""
    SELECT s.key, s.before, w.key, w.after, identity, max(s.doubt, w.doubt), {_WRITE}
    FROM by_identity CROSS JOIN writes AS w USING (id) LEFT JOIN moves ON target = w.id
    CROSS JOIN writes AS s ON s.id = coalesce(source, w.id)
    ORDER BY identity, by_identity.ts
"""


class RowWrite(Struct, frozen=True, gc=False):
    """A write or lock, attributed to the row `identity` even if the row has changed its key.

    Writes that may have swapped rows with each other share a token in `ties`.
    """

    identity: bytes
    write: Write
    is_lock: bool
    ties: Sequence[bytes]
    txn: int
    is_unrelated: bool
    is_assumed: bool


class TableWrites:
    """The writes to all partitions of one table, kept in a scratch database.

    Creating another instance on the same database deletes them.
    """

    def __init__(self, database: sqlite3.Connection, sql: TableStatements) -> None:
        self.database, self.sql = database, sql
        self._has_undo = False
        self.has_moves = False
        """Whether any row has moved; known once `by_row` has started."""
        for name in _TABLES:
            database.execute(f"DELETE FROM {name}")

    def read(
        self, history: History, part: PhysicalTable, author_of: Callable[[Version], Author]
    ) -> None:
        """Add the writes to a table or partition that its newest definition can decode."""
        usable = (each for each in part.definitions if not part.describe_exchange(each))
        since = 0 if history.is_net else next(usable).since
        self.database.executemany(
            "INSERT INTO writes VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            self._records(history, part, since, author_of),
        )

    def _records(
        self,
        history: History,
        part: PhysicalTable,
        since: int,
        author_of: Callable[[Version], Author],
    ) -> Iterator[tuple[object, ...]]:
        read = rows_by_original_id if self.sql.has_substitutes else changed_rows
        for row in read(history, part):
            value, doubt, author, is_written = row.before, row.doubt, Author.OTHER, False
            original: list[bytes | None] = []
            is_overwritten = False
            for version in row.versions:
                common = row.key, version.commit_ts, version.start_ts, author_of(version)
                if version.is_lock:
                    if is_written or value is None:
                        yield *common, True, value is None, None, None, ""
                    continue
                before, value, author = value, version.value, common[-1]
                if version.commit_ts >= since:
                    is_written = True
                    yield *common, False, before is None and value is None, before, value, doubt
                if author is Author.SELECTED and not original:
                    original.append(before)
                is_overwritten |= author is Author.OTHER and bool(original)
                doubt = ""
            if author is Author.UNDO and original == [value] and not is_overwritten:
                self._has_undo = True
                self.database.execute("INSERT INTO reverted_keys VALUES (?)", (row.key,))

    def is_reverted(self, keys: Iterable[bytes]) -> bool:
        """Return whether an earlier undo has restored the original values of all `keys`."""
        query = "SELECT 1 FROM reverted_keys WHERE key = ?"
        return self._has_undo and all(
            self.database.execute(query, (key,)).fetchone() for key in keys
        )

    def has_later_locks(self) -> bool:
        """Return whether a transaction that is not reverted has locked a written row."""
        query = "SELECT 1 FROM writes WHERE is_lock AND NOT is_vacant AND author = ?"
        return bool(self.database.execute(query, (int(Author.OTHER),)).fetchone())

    def is_busy(self, end_ts: int) -> bool:
        """Return whether other clients have committed several times shortly before `end_ts`."""
        query = "SELECT count(DISTINCT txn) FROM writes WHERE author = ? AND ts > ?"
        (count,) = self.database.execute(query, (int(Author.OTHER), end_ts - _BUSY_TIME)).fetchone()
        return bool(count >= _BUSY_TRANSACTIONS)

    def decoded(self, query: str) -> Iterator[tuple[Row | None, Row | None, Sequence[Any]]]:
        """Query the stored writes, and yield each decoded old row, new row and remaining fields.

        `query` must first select the key and stored value of the old row, then of the new row.
        """
        for batch in self.batches(query):
            yield from self._decode(batch)

    def batches(self, query: str) -> Iterator[Sequence[Sequence[Any]]]:
        """Run `query` on the scratch database, and yield its records in batches of limited size.

        The first four fields must be the key and stored value of an old row, then of a new row.
        """
        batch: list[Sequence[Any]] = []
        size = 0
        for record in self.database.execute(query):
            batch.append(record)
            size += len(record[1] or b"") + len(record[3] or b"")
            if 2 * len(batch) >= BATCH_ROWS or size >= BATCH_BYTES:
                yield batch
                batch, size = [], 0
        if batch:
            yield batch

    def _decode(
        self, batch: Sequence[Sequence[Any]]
    ) -> Iterator[tuple[Row | None, Row | None, Sequence[Any]]]:
        images = {(each[n], each[n + 1]): None for each in batch for n in (0, 2) if each[n + 1]}
        rows = dict(zip(images, self.sql.decode(list(images)), strict=True)) if images else {}
        for each in batch:
            yield rows.get((each[0], each[1])), rows.get((each[2], each[3])), each[4:]

    def by_row(self) -> Iterator[RowWrite]:
        """Yield the writes grouped by row and in commit order, following rows that changed key."""
        self.has_moves = self._follow_moves()
        for before, after, rest in self.decoded(_WITH_MOVES if self.has_moves else _IN_PLACE):
            identity, doubt, ts, author, is_lock, is_uncertain, id, txn, hides, *flags = rest
            ties = []
            if is_uncertain:
                found = self.database.execute("SELECT token FROM uncertain WHERE id = ?", (id,))
                ties = [token for (token,) in found]
            write = Write(ts, author, before, after, bool(is_uncertain), doubt, bool(hides))
            yield RowWrite(identity, write, bool(is_lock), ties, txn, *map(bool, flags))

    def _follow_moves(self) -> bool:
        """Attribute each write to a row across key changes. Return whether any row has moved."""
        run = self.database.execute
        moves = run(
            "SELECT source, target, after IS NULL FROM moves JOIN writes ON id = source ORDER BY ts"
        )
        has_moves = False
        for source, target, is_vacated in moves:
            has_moves = True
            run(
                f"INSERT INTO tenants SELECT t.key, t.ts, {_TENANT.format('<')} "
                "FROM writes AS w, writes AS t WHERE w.id = ? AND t.id = ?",
                (source, target),
            )
            if is_vacated:
                run(
                    "INSERT INTO tenants SELECT key, ts, ? FROM writes WHERE id = ?",
                    (b"vacated by %d" % source, source),
                )
        if has_moves:
            run(
                f"INSERT INTO by_identity SELECT {_TENANT.format('<=')}, ts, id FROM writes AS w "
                "WHERE after NOT NULL OR id NOT IN (SELECT source FROM moves)"
            )
        return has_moves
