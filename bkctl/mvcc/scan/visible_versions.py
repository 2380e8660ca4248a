"""Picks what a snapshot shows out of the versions that are read.

For each user key, versions newest first: those after end_ts are skipped; a GC fence at or below
end_ts, a Put or a Delete decides, and older versions no longer matter; Lock and Rollback records
are passed over. A Put is emitted if it is newer than start_ts, a Delete too when incremental.

What is read is looked at as columns (`bkctl.mvcc.format.version_batch`), some thousand versions at
a time.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import I64, U8, ByteStrings, Mask
from bkctl.errors import CorruptionError
from bkctl.mvcc.entries.entry_batch import EntrySegment
from bkctl.mvcc.format.keys import TS_SIZE, about
from bkctl.mvcc.format.version_batch import (
    DamagedRecordError,
    VersionKeys,
    WriteRecords,
    check_types,
    with_timestamps,
)
from bkctl.mvcc.format.write import DELETE, PUT


class DecidedKeys:
    """Follows, from read to read, which keys are decided by a version that came before."""

    def __init__(self) -> None:
        self._decided = False

    def undecided(self, is_new: Mask, decides: Mask) -> Mask:
        """Which versions have none before them, of their key, that decides it."""
        is_behind = np.concatenate(([self._decided], decides[:-1]))
        if (is_new | is_behind).all():
            return is_new
        # What came last before each: that its key began (even numbers), or was decided (odd ones).
        events = np.arange(0, 2 * len(decides), 2, dtype=np.int32)
        events *= is_new | is_behind
        events |= is_behind & ~is_new
        np.maximum.accumulate(events, out=events)
        undecided: Mask = events & 1 == 0
        return undecided

    def go_on(self, is_new: Mask, decides: Mask) -> None:
        """Remember whether the last key of a read is decided."""
        start = is_new.tobytes().rfind(1)
        if start >= 0:
            self._decided = bool(decides[start:].any())
        else:
            self._decided = self._decided or bool(decides.any())


class Picked(Struct):
    """Versions of a read: `records` are those of its `candidates`, shown are `rows` of these."""

    keys: VersionKeys
    values: ByteStrings
    types: U8
    candidates: I64
    records: WriteRecords
    rows: I64

    def segment(self) -> EntrySegment:
        """What is shown, as entries."""
        keys, values = self.keys.strings, self.values
        candidates, records, rows = self.candidates, self.records, self.rows
        among = slice(None) if len(rows) == len(candidates) else rows
        if len(rows) < len(keys):
            index = candidates[among]
            keys, values = keys.thinned(index).packed(), values.thinned(index)
        lengths = records.short_lengths[among]
        lengths[records.types[among] == DELETE] = 0
        is_long = lengths < 0
        long_rows = np.flatnonzero(is_long)
        default_keys = keys.take(long_rows)
        if len(long_rows):
            default_keys = with_timestamps(default_keys, records.start_ts(rows[long_rows]))
            lengths[long_rows] = 0
        short_values = ByteStrings(records.data, records.short_starts[among], lengths)
        return EntrySegment(keys, values, short_values, is_long, default_keys)


class Picker:
    """Is given versions in key order, some at a time; it has come to `user_key`.

    `newest_ts` is the newest commit among them, of whatever time. With `has_fenced`, a key was not
    shown for a GC fence: it is gone, and no delete tells of that.
    """

    def __init__(self, start_ts: int, end_ts: int, deletes_after: int | None = None) -> None:
        """With `deletes_after`, deletes behind that time are shown whatever `start_ts` is."""
        self._start_ts, self._end_ts = start_ts, end_ts
        self._deletes_after = (start_ts or None) if deletes_after is None else deletes_after
        self._decisions = DecidedKeys()
        self.has_fenced = False
        self.user_key = b""
        self.newest_ts = 0

    def pick(self, keys: ByteStrings, values: ByteStrings) -> EntrySegment | None:
        """What the snapshot shows of one read, if anything; raises CorruptionError."""
        picked = self.look_at(keys, values)
        return picked.segment() if len(picked.rows) else None

    def look_at(self, keys: ByteStrings, values: ByteStrings) -> Picked:
        """Which versions of one read the snapshot shows; raises CorruptionError."""
        read = VersionKeys.read(keys, self.user_key)
        self.newest_ts = max(self.newest_ts, int(read.commit_ts.max()))
        try:
            types = check_types(values)
        except DamagedRecordError as e:
            raise _at_key(e, keys, e.row) from None
        visible = read.commit_ts <= np.uint64(self._end_ts)
        decides = (types == PUT) | (types == DELETE)
        decides &= visible
        wanted = visible & (read.commit_ts > np.uint64(self._start_ts))
        undecided = self._decisions.undecided(read.is_new, decides)
        candidates = np.flatnonzero(wanted & undecided)
        # Where all are meant, as in most of a store, nothing is picked.
        among = slice(None) if len(candidates) == len(keys) else candidates
        try:
            records = WriteRecords.read(values.take(among), types[among])
        except DamagedRecordError as e:
            raise _at_key(e, keys, int(candidates[e.row])) from None
        is_emitted = records.types == PUT
        if self._deletes_after is not None:
            is_recent = read.commit_ts[among] > np.uint64(self._deletes_after)
            is_emitted |= (records.types == DELETE) & is_recent
        if records.fences.max(initial=0):
            fenced = (records.fences != 0) & (records.fences <= np.uint64(self._end_ts))
            self.has_fenced |= bool(fenced.any())
            decides[candidates[fenced]] = True
            undecided = self._decisions.undecided(read.is_new, decides)
            is_emitted &= ~fenced
        rows = np.flatnonzero(is_emitted & (decides & undecided)[among])
        self._decisions.go_on(read.is_new, decides)
        self.user_key = keys[len(keys) - 1][:-TS_SIZE]
        return Picked(read, values, types, candidates, records, rows)


def _at_key(error: DamagedRecordError, keys: ByteStrings, row: int) -> CorruptionError:
    return about(CorruptionError(f"{error} at key {keys[row].hex().upper()}"), keys[row])
