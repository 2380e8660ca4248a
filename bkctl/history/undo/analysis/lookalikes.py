"""Finds the updates that may have passed values to other updates of their transaction.

Such an update loses a content that another one gains, or changes a column from A to B where another
one changes it from B to A. Most updates do neither, and need no further search for moves.

Two Bloom filters of limited size hold what was lost and gained. They miss no such update, and their
false positives only cost time.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from bkctl.codec.strings import I64, U8, Mask
from bkctl.history.undo.analysis.table_writes import RowWrite, TableWrites
from bkctl.history.undo.decide import differing, picker

SCHEMA = """
    CREATE TABLE lookalikes (id INTEGER PRIMARY KEY);
    -- For a batch of updates, an array of their IDs and the hashes of what they lose and gain.
    CREATE TABLE hashes (batch)
"""
TABLES = ("lookalikes", "hashes")
_BITS_PER_WRITE = 512
_MOST_FILTER_BYTES = 16 << 20


class _BloomFilter:
    def __init__(self, writes: int) -> None:
        self._bits = np.zeros(min(writes * _BITS_PER_WRITE // 8, _MOST_FILTER_BYTES), np.uint8)

    def add(self, hashes: I64) -> None:
        np.bitwise_or.at(self._bits, *self._places(hashes))

    def may_have(self, hashes: I64) -> Mask:
        places, masks = self._places(hashes)
        return np.asarray((self._bits[places] & masks).reshape(2, -1).all(axis=0))

    def _places(self, hashes: I64) -> tuple[I64, U8]:
        """Return the bytes and bit masks for one half of each hash, and then for the other."""
        halves = np.concatenate((hashes, hashes >> 32))
        return (halves >> 3) % len(self._bits), (1 << (halves & 7)).astype(np.uint8)


def find_lookalikes(writes: TableWrites) -> None:
    """Store the IDs of the updates that may have passed on values in the table `lookalikes`."""
    database = writes.database
    (count,) = database.execute("SELECT max(id) FROM writes").fetchone()
    all_lost, all_gained = _BloomFilter(count), _BloomFilter(count)
    for batch in writes.decode_ahead():
        hashes = _hashes(batch, writes.sql.content)
        all_lost.add(hashes[:, 1])
        all_gained.add(hashes[:, 2])
        database.execute("INSERT INTO hashes VALUES (?)", (hashes.tobytes(),))
    for (stored,) in database.execute("SELECT batch FROM hashes"):
        ids, lost, gained = np.frombuffer(stored, np.int64).reshape(-1, 3).T
        found = ids[all_gained.may_have(lost) | all_lost.may_have(gained)]
        database.executemany("INSERT OR IGNORE INTO lookalikes VALUES (?)", zip(found.tolist()))
    database.execute("DELETE FROM hashes")


def _hashes(batch: Iterable[RowWrite], content: Sequence[int]) -> I64:
    """Return (ID, lost, gained) for the content of each update, and for each changed column."""
    content_of, is_content, found = picker(content), set(content).__contains__, list[int]()
    for each in batch:
        if (before := each.write.before) and (after := each.write.after):
            id, txn, columns = each.id, each.txn, each.columns or range(len(before))
            lost, gained = each.contents or (hash(content_of(before)), hash(content_of(after)))
            found += id, hash((txn, lost)), hash((txn, gained))
            for at in differing(before, after):
                if is_content(n := columns[at]):
                    old, new = before[at], after[at]
                    found += id, hash((txn, n, old, new)), hash((txn, n, new, old))
    return np.array(found, np.int64).reshape(-1, 3)
