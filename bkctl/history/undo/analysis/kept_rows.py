"""Keeps the histories of tables with few changes, so that an undo reads them only once."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from itertools import starmap

import msgspec

from bkctl.history.changes import changed_rows
from bkctl.history.model import History, KeyHistory, Version
from bkctl.history.schemas import PhysicalTable

_MOST_BYTES = 16 << 10
_DECODER = msgspec.msgpack.Decoder(list[tuple[bytes, bytes | None, list[Version], str]])


class KeptRows:
    """Reads a history's changed rows, and keeps those of small tables in a scratch database."""

    def __init__(self, history: History, database: sqlite3.Connection) -> None:
        self.history, self._database = history, database
        database.execute("CREATE TABLE kept_rows (id INTEGER PRIMARY KEY, rows)")

    def kept(self, table: PhysicalTable) -> list[KeyHistory] | None:
        """Return the changed rows of a table or partition, or None if they have not been kept."""
        query = "SELECT rows FROM kept_rows WHERE id = ?"
        found = self._database.execute(query, (table.id,)).fetchone()
        return list(starmap(KeyHistory, _DECODER.decode(found[0]))) if found else None

    def read(self, table: PhysicalTable) -> Iterator[KeyHistory]:
        """Yield the history of each changed row of a table or partition."""
        if (kept := self.kept(table)) is not None:
            yield from kept
            return
        rows, room = list[msgspec.Raw](), _MOST_BYTES
        for row in changed_rows(self.history, table):
            if room >= 0 and isinstance(row.versions, list):
                rows.append(msgspec.Raw(msgspec.msgpack.encode(row)))
                room -= len(rows[-1])
            else:  # The versions of a hot key can be read only once.
                room = -1
            yield row
        if room >= 0:
            stored = table.id, msgspec.msgpack.encode(rows)
            self._database.execute("INSERT INTO kept_rows VALUES (?, ?)", stored)
