"""Keeps the writes to one table in a scratch database, and reads them back row by row."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from functools import partial
from typing import Any

import msgspec
import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import compose
from bkctl.errors import CorruptionError
from bkctl.history.changes import BATCH_BYTES, BATCH_ROWS
from bkctl.history.model import Version
from bkctl.history.schemas import PhysicalTable
from bkctl.history.scratch import Inserter
from bkctl.history.undo.analysis.kept_rows import KeptRows
from bkctl.history.undo.analysis.narrow_updates import NarrowUpdates
from bkctl.history.undo.decide import Author, Row, Write
from bkctl.history.undo.rules.row_ids import rows_by_original_id
from bkctl.history.undo.statements import TableStatements
from bkctl.keys import NO_KEYS, KeySet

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
    CREATE TABLE reverted_keys (key PRIMARY KEY) WITHOUT ROWID;
    -- Batches of writes whose values were already converted to SQL literals.
    CREATE TABLE literals (batch)
"""
_TABLES = (
    *("writes", "moves", "uncertain", "unrelated", "assumed", "hidden_changes"),
    *("tenants", "by_identity", "reverted_keys", "literals"),
)
# This many recent commits indicate a running application, and not a few manual corrections.
_BUSY_TRANSACTIONS, _BUSY_TIME = 10, compose(60_000)
_KEPT_BYTES = 64 << 10
_TENANT = """coalesce((
    SELECT identity FROM tenants WHERE tenants.key = w.key AND tenants.ts {} w.ts
    ORDER BY tenants.ts DESC LIMIT 1
), w.key)"""
_WRITE = "w.id, w.ts, w.txn, w.author, w.is_lock"
_ALL = f"SELECT w.key, w.before, w.key, w.after, w.key, w.doubt, {_WRITE} FROM writes AS w"
_NEIGHBORS = """
    SELECT (SELECT key FROM writes WHERE id < ? ORDER BY id DESC LIMIT 1),
        (SELECT key FROM writes WHERE id > ? ORDER BY id LIMIT 1)
"""
_FLAGGED = " UNION ".join(
    f"SELECT id FROM {name} WHERE id BETWEEN ?1 AND ?2"
    for name in ("uncertain", "hidden_changes", "unrelated", "assumed")
)
_FLAGS = "SELECT ?1 IN hidden_changes, ?1 IN unrelated, ?1 IN assumed"
_WITH_MOVES = f"""
    SELECT s.key, s.before, w.key, w.after, identity, max(s.doubt, w.doubt), {_WRITE}
    FROM by_identity CROSS JOIN writes AS w USING (id) LEFT JOIN moves ON target = w.id
    CROSS JOIN writes AS s ON s.id = coalesce(source, w.id)
    ORDER BY identity, by_identity.ts
"""


class RowWrite(Struct, frozen=True, gc=False, array_like=True):
    """A write or lock, attributed to the row `identity` even if the row has changed its key.

    `size` is the length of its stored values. Writes that may have swapped rows with each other
    share a token in `ties`. With `columns`, the write has narrow rows of these columns. `contents`
    are the hashes of an update's old and new content, if its table has narrow rows.
    """

    id: int
    identity: bytes
    write: Write
    is_lock: bool
    txn: int
    size: int
    ties: Sequence[bytes] = ()
    is_unrelated: bool = False
    is_assumed: bool = False
    columns: tuple[int, ...] = ()
    contents: tuple[int, int] | None = None


_BATCH = msgspec.msgpack.Decoder(list[RowWrite])


class TableWrites:
    """The writes to all partitions of one table, kept in a scratch database.

    Creating another instance on the same database deletes them.
    """

    def __init__(self, database: sqlite3.Connection, sql: TableStatements) -> None:
        self.database, self.sql = database, sql
        self._last_id, self._size, self._is_decoded = 0, 0, False
        self._rows: dict[tuple[bytes, bytes], Row] = {}
        self.has_undo = False
        """Whether an earlier undo has restored the original values of any key."""
        self.has_moves = False
        """Whether any row has moved; known once `by_row` has started."""
        self.narrow: NarrowUpdates | None = None
        """What makes narrow rows of the plain updates to revert, or None if none may be narrow."""
        for name in _TABLES:
            database.execute(f"DELETE FROM {name}")

    def read(
        self,
        rows: KeptRows,
        part: PhysicalTable,
        author_of: Callable[[Version], Author],
        skipped: KeySet = NO_KEYS,
    ) -> None:
        """Add the writes to a table or partition that its newest definition can decode.

        The rows with the keys `skipped` are left out.
        """
        usable = (each for each in part.definitions if not part.describe_exchange(each))
        since = 0 if rows.history.is_net else next(usable).since
        writes = Inserter(self.database, "writes")
        read = partial(rows_by_original_id, rows.history) if self.sql.has_substitutes else rows.read
        selected, other, undo = Author
        for row in read(part):
            if skipped.ranges and row.key in skipped:
                continue
            value, doubt, author, is_written = row.before, row.doubt, other, False
            original: list[bytes | None] = []
            is_overwritten = False
            for version in row.versions:
                own, ts = author_of(version), version.commit_ts
                common = self._last_id + 1, row.key, ts, version.start_ts, int(own)
                if version.is_lock:
                    if is_written or value is None:
                        self._last_id += 1
                        writes.add((*common, 1, int(value is None), None, None, ""))
                    continue
                before, value, author = value, version.value, own
                if ts >= since:
                    is_written, is_vacant = True, before is None and value is None
                    self._last_id += 1
                    size = len(before or b"") + len(value or b"")
                    self._size += size
                    writes.add((*common, 0, int(is_vacant), before, value, doubt), size)
                if author is selected and not original:
                    original.append(before)
                is_overwritten |= author is other and bool(original)
                doubt = ""
            if author is undo and original == [value] and not is_overwritten:
                self.has_undo = True
                self.database.execute("INSERT INTO reverted_keys VALUES (?)", (row.key,))
        writes.flush()

    def is_reverted(self, keys: Iterable[bytes]) -> bool:
        """Return whether an earlier undo has restored the original values of all `keys`."""
        query = "SELECT 1 FROM reverted_keys WHERE key = ?"
        return self.has_undo and all(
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
            for each, (before, after) in zip(batch, self._decode(batch), strict=True):
                yield before, after, each[4:]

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

    def decode_ahead(self) -> Iterator[list[RowWrite]]:
        """Yield all writes in batches, and keep their SQL literals for `by_row`."""
        for batch in self._in_place():
            stored = msgspec.msgpack.encode(batch)
            self.database.execute("INSERT INTO literals VALUES (?)", (stored,))
            yield batch
        self._is_decoded = True

    def by_row(self) -> Iterator[RowWrite]:
        """Yield the writes grouped by row and in commit order, following rows that changed key."""
        run = self.database.execute
        self.has_moves = self._follow_moves()
        if self.has_moves:
            for records in self.batches(_WITH_MOVES):
                yield from map(self._with_findings, self._row_writes(records))
        else:
            stored = (_BATCH.decode(each) for (each,) in run("SELECT batch FROM literals"))
            for batch in stored if self._is_decoded else self._in_place():
                if flagged := {id for (id,) in run(_FLAGGED, (batch[0].id, batch[-1].id))}:
                    self._widen(batch, flagged)
                    yield from (self._with_findings(e) if e.id in flagged else e for e in batch)
                else:
                    yield from batch
        run("DELETE FROM literals")

    def _with_findings(self, each: RowWrite) -> RowWrite:
        """Return a write with the results of the searches for moves and for dropped columns."""
        run, id = self.database.execute, (each.id,)
        ties = [token for (token,) in run("SELECT token FROM uncertain WHERE id = ?", id)]
        hides, is_unrelated, is_assumed = map(bool, run(_FLAGS, id).fetchone())
        write = replace(each.write, is_uncertain=bool(ties), changes_dropped_column=hides)
        return replace(
            each, write=write, ties=ties, is_unrelated=is_unrelated, is_assumed=is_assumed
        )

    def _widen(self, batch: list[RowWrite], ids: Set[int]) -> None:
        """Give all columns to the narrow writes in `batch` that have one of the `ids`."""
        places = [at for at, each in enumerate(batch) if each.columns and each.id in ids]
        query = f"{_ALL} WHERE id = ?"
        records = [self.database.execute(query, (batch[at].id,)).fetchone() for at in places]
        for at, each in zip(places, self._row_writes(records), strict=True):
            batch[at] = each

    def _in_place(self) -> Iterator[list[RowWrite]]:
        """Yield all writes in batches, each under its own key."""
        for batch in self.batches(f"{_ALL} ORDER BY id"):
            yield self._narrowed(batch, self.narrow) if self.narrow else self._row_writes(batch)

    def _narrowed(self, batch: Sequence[Sequence[Any]], narrow: NarrowUpdates) -> list[RowWrite]:
        """Return the writes of `batch`, with narrow rows for the sole, plain updates to revert."""
        places = [at for at, each in enumerate(batch) if each[1] and each[3]]
        if not places:
            return self._row_writes(batch)
        ends = batch[0][6], batch[-1][6]
        previous, following = self.database.execute(_NEIGHBORS, ends).fetchone()
        keys, selected = [previous, *(each[0] for each in batch), following], Author.SELECTED
        is_sole = np.array(
            [
                keys[at] != key != keys[at + 2] and author == selected and not doubt
                for at, (key, _, _, _, _, doubt, _, _, _, author, _) in enumerate(batch)
            ]
        )
        updates = [(batch[at][0], batch[at][1], batch[at][3]) for at in places]
        try:
            compared = narrow.compare(updates, is_sole[places])
        except CorruptionError:
            self._row_writes(batch)  # This names the first corrupt row, also among the others.
            raise
        short = dict(zip(places, compared.narrow, strict=True))
        contents = dict(zip(places, zip(compared.lost, compared.gained, strict=True), strict=True))
        whole = iter(self._row_writes([e for at, e in enumerate(batch) if not short.get(at)]))
        found = []
        for at, (key, old, _, new, _, _, id, ts, txn, author, _) in enumerate(batch):
            if rows := short.get(at):
                write, size = Write(ts, author, rows[1], rows[2]), len(old) + len(new)
                found.append(
                    RowWrite(
                        id, key, write, False, txn, size, columns=rows[0], contents=contents[at]
                    )
                )
            else:
                found.append(replace(next(whole), contents=contents.get(at)))
        return found

    def _row_writes(self, batch: Sequence[Sequence[Any]]) -> list[RowWrite]:
        found = []
        for record, (before, after) in zip(batch, self._decode(batch), strict=True):
            _, old, _, new, identity, doubt, id, ts, txn, author, is_lock = record
            write = Write(ts, author, before, after, False, doubt)
            size = len(old or b"") + len(new or b"")
            found.append(RowWrite(id, identity, write, is_lock == 1, txn, size))
        return found

    def _decode(self, batch: Sequence[Sequence[Any]]) -> Iterator[tuple[Row | None, Row | None]]:
        """Return the old and the new row of each record.

        A repeated image is decoded once per batch, or once in all if the table has few writes.
        """
        images = [image for each in batch for image in ((each[0], each[1]), (each[2], each[3]))]
        known = self._rows if self._size <= _KEPT_BYTES else {}
        if new := [each for each in dict.fromkeys(images) if each[1] and each not in known]:
            known.update(zip(new, self.sql.decode(new), strict=True))
        rows = map(known.get, images)
        return zip(rows, rows, strict=True)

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
