"""Count what each commit of a log did to a table's rows and indexes, for `row_audit`.

The log is read by key range, and the audit needs the commits in time order. The counts are
therefore stored in slices of time, each of which fits in memory.
"""

from __future__ import annotations

import sqlite3
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count

import numpy as np
import zstandard
from msgspec import Struct

from bkctl.codec.strings import I64
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.pitr.log.part_index import index_errors
from bkctl.pitr.log.versions import LogVersion
from bkctl.tidb.tablecodec import TablePart, part_of

INSERT, UPDATE, DELETE, UNKNOWN_DELETE = range(4)
"""What a write did to a row. The put of an index entry is an INSERT, and its delete a DELETE."""
TS, KIND, COUNT, DURATION = range(4)
"""The rows of a matrix of counts. DURATION is that of the commit's longest transaction."""

Counts = tuple[int, int, int, bool, bytes]
"""A table ID, an index ID or 0, a slice of time, whether it has inserts, and the packed matrix."""

_SLICE_RECORDS, _BUFFERED = 400_000, 3 * 200_000
_SCHEMA = """
    PRAGMA journal_mode = OFF;
    CREATE TABLE counts (census, table_id, index_id, slice, has_inserts, matrix);
    CREATE INDEX by_part ON counts (census, table_id, index_id, slice);
"""


class Tally:
    """Counts the versions of `keys` that pass through it, and gives the results to `save`.

    `exists` tells, for ascending row keys, whether the base backup has them. Slices of time end at
    `edges`.
    """

    def __init__(
        self,
        keys: KeySet,
        edges: I64,
        exists: Callable[[bytes], bool],
        save: Callable[[Counts], None],
    ) -> None:
        self._keys, self._edges, self._exists, self._save = keys, edges, exists, save

    def newest(self, versions: Iterable[LogVersion]) -> Iterator[LogVersion]:
        """Count puts and deletes in key order, and yield the newest of each key."""
        part, end, last, exists, events = None, b"", None, False, list[int]()
        for each in versions:
            if last is None or each.key != last.key:
                if last is not None:
                    yield last
                if each.key >= end:
                    self._flush(part, events)
                    part, end = self._part_at(each.key)
                exists = part is not None and part.index_id is None and self._exists(each.key)
            last = each
            if part is None:
                continue
            if part.index_id is not None:
                kind = DELETE if each.value is None else INSERT
            elif each.value is None:
                kind, exists = DELETE if exists else UNKNOWN_DELETE, False
            else:
                kind, exists = UPDATE if exists else INSERT, True
            events += each.commit_ts, kind, each.start_ts
            if len(events) >= _BUFFERED:
                self._flush(part, events)
        self._flush(part, events)
        if last is not None:
            yield last

    def _part_at(self, key: bytes) -> tuple[TablePart | None, bytes]:
        """Return the part under which `key` is counted, if any, and the key where that changes."""
        if (part := part_of(key)) is None:
            return None, key
        for keys in self._keys.within(KeyRange(key, part.end)).ranges:
            return (part, keys.end_key) if keys.start_key == key else (None, keys.start_key)
        return None, part.end

    def _flush(self, part: TablePart | None, events: list[int]) -> None:
        if part is None or not events:
            return
        ts, kinds, starts = np.array(events, np.uint64).view(np.int64).reshape(-1, 3).T
        events.clear()
        order = np.lexsort((starts, kinds, ts))
        firsts = np.flatnonzero(np.diff(ts[order], prepend=-1) | np.diff(kinds[order], prepend=-1))
        own = order[firsts]
        counts = np.diff(firsts, append=len(order))
        matrix = np.stack((ts[own], kinds[own], counts, ts[own] - starts[own]))
        slices, cuts = np.unique(np.searchsorted(self._edges, matrix[TS]), return_index=True)
        for number, some in zip(slices.tolist(), np.hsplit(matrix, cuts[1:]), strict=True):
            has_inserts, packed = INSERT in some[KIND], zstandard.compress(some.tobytes(), 1)
            self._save((part.table_id, part.index_id or 0, number, has_inserts, packed))


class Census(Struct):
    """One pass over the log, which has counted `keys` in (`after_ts`, `through_ts`]."""

    number: int
    after_ts: int
    through_ts: int
    keys: KeySet = NO_KEYS


class CommitCounts:
    """Stores the counts of a log with so many `records` at each time, in a temporary file."""

    def __init__(self, records: Mapping[int, int]) -> None:
        times = sorted(records)
        slices = np.cumsum([records[each] for each in times], dtype=np.float64) // _SLICE_RECORDS
        self.edges: I64 = np.array(times, np.int64)[np.diff(slices, prepend=0) > 0]
        self.finished: list[Census] = []
        self._numbers = count()
        self._db = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self._db.close)
        self._db.executescript(_SCHEMA)

    def begin(self, after_ts: int, through_ts: int) -> Census:
        """Return a new census, which has no keys yet."""
        return Census(next(self._numbers), after_ts, through_ts)

    def add(self, census: Census, counts: Counts) -> None:
        """Store a result of a `Tally`."""
        with index_errors():
            self._db.execute(
                "INSERT INTO counts VALUES (?, ?, ?, ?, ?, ?)", (census.number, *counts)
            )

    def with_inserts(self) -> set[int]:
        """Return the IDs of the tables and partitions into which rows were inserted."""
        with index_errors():
            query = "SELECT DISTINCT table_id FROM counts WHERE has_inserts AND NOT index_id"
            return {each for (each,) in self._db.execute(query)}

    def slices(
        self, parts: Iterable[tuple[Census, TablePart]]
    ) -> Iterator[list[tuple[TablePart, I64]]]:
        """Yield the matrices of some tables and indexes, for one slice of time after another."""
        found = defaultdict(list)
        where = "FROM counts WHERE census = ? AND table_id = ? AND index_id = ?"
        with index_errors():
            for census, part in parts:
                name = census.number, part.table_id, part.index_id or 0
                for (number,) in self._db.execute(f"SELECT DISTINCT slice {where}", name):
                    found[number].append((part, name))
            for number in sorted(found):
                yield [
                    (part, np.frombuffer(zstandard.decompress(packed), np.int64).reshape(4, -1))
                    for part, name in found[number]
                    for (packed,) in self._db.execute(
                        f"SELECT matrix {where} AND slice = ?", (*name, number)
                    )
                ]
