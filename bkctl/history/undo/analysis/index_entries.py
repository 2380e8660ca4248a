"""Looks up a row's past index entries, the only place where virtual columns are stored."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping

from bkctl.codec.memcomparable import encode
from bkctl.export.formats.value_literals import NULL
from bkctl.history.model import History, KeyHistory
from bkctl.tidb.row.index_entry import row_of_entry, split_key
from bkctl.tidb.schema.table_info import UNSIGNED, Index, Table
from bkctl.tidb.tablecodec import RECORD_SIZE, TablePart, table_of
from bkctl.tidb.values.decode_column import INTEGER_TYPES

NOW = (1 << 63) - 2
"""A timestamp after all versions of a history."""

_BYTES, _SIGNED, _UNSIGNED = b"\x01", b"\x03", b"\x04"
_ID_SIZE = 8


class ChangedIndexEntries:
    """Looks up the index entries that changed in a time range. Each index is read on first use."""

    def __init__(self, history: History, database: sqlite3.Connection) -> None:
        self._history, self._database = history, database
        self.is_net = history.is_net
        self._loaded: set[TablePart] = set()
        database.execute(
            "CREATE TABLE index_entries (prefix, handle, since, until, partition_id, key,"
            " PRIMARY KEY (prefix, handle, since, key)) WITHOUT ROWID"
        )

    def find(
        self, table: Table, index: Index, row_key: bytes, ts: int
    ) -> list[bytes | None] | None:
        """Return the column values of a row's entry in `index` as of `ts`, or None if unknown."""
        physical_id = table_of(row_key)
        assert physical_id is not None
        part = TablePart(table.id if index.is_global else physical_id, index.id)
        if part not in self._loaded:
            self._loaded.add(part)
            self._database.executemany(
                "INSERT INTO index_entries VALUES (?, ?, ?, ?, ?, ?)",
                self._read(table, index, part),
            )
        found = self._database.execute(
            "SELECT key FROM index_entries WHERE prefix = ? AND handle = ? AND since <= ?"
            " AND until > ? AND partition_id IN (0, ?) LIMIT 2",
            (part.prefix, row_key[RECORD_SIZE:], ts, ts, physical_id),
        ).fetchall()
        return split_key(index, found[0][0])[0] if len(found) == 1 else None

    def _read(self, table: Table, index: Index, part: TablePart) -> Iterator[tuple[object, ...]]:
        for entry in self._history.changed(part.prefix, part.end):
            _, rest = split_key(index, entry.key)
            for since, until, value in _lifetimes(entry):
                handle, partition_id = row_of_entry(table, rest, value)
                yield part.prefix, handle, since, until, partition_id, entry.key


def unique_entry(table: Table, index: Index, row_key: bytes, row: Mapping[str, str]) -> bytes:
    """Return the key of a row's entry in a unique index, from the SQL literals of its columns.

    Return b"" unless the values are integers or plain text in a binary collation.
    """
    key = TablePart(table.id if index.is_global else table_of(row_key) or 0, index.id).prefix
    types = {each.name.folded: each for each in table.columns}
    for name in (each.name.folded for each in index.columns):
        column, literal = types[name], row.get(name, NULL)
        if column.type.kind in INTEGER_TYPES and literal.lstrip("-").isdigit():
            flag, offset = (_UNSIGNED, 0) if column.has(UNSIGNED) else (_SIGNED, 1 << 63)
            key += flag + (int(literal) + offset).to_bytes(_ID_SIZE, "big")
        elif column.type.collation.endswith("_bin") and literal.startswith("'"):
            key += _BYTES + encode(literal[1:-1].rstrip(" ").encode())
        else:
            return b""
    return key


def _lifetimes(entry: KeyHistory) -> Iterator[tuple[int, int, bytes]]:
    """Yield (time written, time replaced, value) for each value that an index key has had."""
    since, value = 0, entry.before
    for version in entry.versions:
        if version.is_lock:
            continue
        # A log lacks the entries that ADD INDEX has ingested, but not their deletion.
        if value is not None or (not since and version.value is None):
            yield since, version.commit_ts, value or b""
        since, value = version.commit_ts, version.value
    if value is not None:
        yield since, NOW + 1, value
