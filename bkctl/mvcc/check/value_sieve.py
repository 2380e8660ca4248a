"""Remove the entries whose values cannot be read from a scan, and list their keys."""

from __future__ import annotations

import numpy as np

from bkctl.keys import NO_KEYS, KeyRange
from bkctl.mvcc.check.lost_values import ValueCheck
from bkctl.mvcc.entries.entry_batch import EntrySegment
from bkctl.mvcc.format.keys import TS_SIZE, decode_data_key
from bkctl.store.db.database import Database


class ValueSieve:
    """Removes the key versions with unreadable values from a scan, and records their keys.

    `lost` has up to `most` ranges of raw user keys in which every version was removed. Once that
    list is full, further removed versions are only counted in `rest_count`. `rest` is one key range
    that spans them, and can also contain keys that were kept.
    """

    def __init__(self, database: Database, upper: bytes, most: int) -> None:
        self._values, self._most = ValueCheck(database, upper, NO_KEYS), most
        self.lost: list[KeyRange] = []
        self.rest: KeyRange | None = None
        self.rest_count = 0
        self._ended_with_loss = False

    def __call__(self, segment: EntrySegment) -> EntrySegment | None:
        """Return the entries whose values can be read, or None if there are none."""
        missing = sorted(self._values.lost(segment.default_keys.tolist()))
        rows = np.flatnonzero(segment.is_long)[missing]
        before = -1 if self._ended_with_loss else -2
        for row in rows.tolist():
            self._note(decode_data_key(segment.keys[row][:-TS_SIZE]), joins=row == before + 1)
            before = row
        self._ended_with_loss = before == len(segment) - 1
        if not missing:
            return segment
        kept = np.delete(np.arange(len(segment)), rows)
        if not len(kept):
            return None
        return EntrySegment(
            segment.keys.thinned(kept),
            segment.values.thinned(kept),
            segment.short_values.thinned(kept),
            segment.is_long[kept],
            segment.default_keys.take(np.delete(np.arange(len(segment.default_keys)), missing)),
        )

    def _note(self, raw_key: bytes, *, joins: bool) -> None:
        end = raw_key + b"\0"
        if self.rest is None and joins:
            self.lost[-1] = KeyRange(self.lost[-1].start_key, end)
        elif self.rest is None and len(self.lost) < self._most:
            self.lost.append(KeyRange(raw_key, end))
        else:
            self.rest = KeyRange(raw_key if self.rest is None else self.rest.start_key, end)
            self.rest_count += 1
