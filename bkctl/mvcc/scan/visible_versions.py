"""Selects the versions that are visible in a snapshot from batches of write records.

A user key's versions are visited newest first. Versions after end_ts are skipped, as are Lock and
Rollback records. The first Put, Delete, or GC fence at or before end_ts decides the key, and hides
older versions. A Put is emitted if it is newer than start_ts, and so is a Delete in an incremental
backup.

The selection is vectorized (`bkctl.mvcc.format.version_batch`), a few thousand versions at a time.
"""

from __future__ import annotations

import numpy as np
from msgspec import Struct

from bkctl.codec.string_assembly import replaced
from bkctl.codec.strings import I64, U8, ByteStrings, Mask
from bkctl.errors import CorruptionError
from bkctl.mvcc.entries.entry_batch import EntrySegment
from bkctl.mvcc.format.keys import TS_SIZE, attach_raw_key
from bkctl.mvcc.format.version_batch import (
    DamagedRecordError,
    VersionKeys,
    WriteRecords,
    check_types,
    with_timestamps,
)
from bkctl.mvcc.format.write import DELETE, PUT, without_fence
from bkctl.user_data import private_key


class DecidedKeys:
    """Finds the MVCC versions that no newer put or delete of the same key has superseded.

    Versions arrive in batches, newest first within each key. A key's versions can span two batches,
    so call `carry_over` after each batch.
    """

    def __init__(self) -> None:
        self._decided = False

    def undecided(self, is_new: Mask, decides: Mask) -> Mask:
        """Return a mask of the MVCC versions that no newer version of the same key supersedes.

        The arguments also have one boolean per version. `is_new` is true for the newest version of
        each key. `decides` is true for a version that supersedes older ones, such as a put or a
        delete.
        """
        follows_decision = np.concatenate(([self._decided], decides[:-1]))
        if (is_new | follows_decision).all():
            return is_new
        # Track the latest event before each version: a new key (even numbers) or a decision (odd).
        events = np.arange(0, 2 * len(decides), 2, dtype=np.int32)
        events *= is_new | follows_decision
        events |= follows_decision & ~is_new
        np.maximum.accumulate(events, out=events)
        undecided: Mask = events & 1 == 0
        return undecided

    def carry_over(self, is_new: Mask, decides: Mask) -> None:
        """Remember whether a put or delete in this batch hides its last key's older versions.

        Call this after each batch, because those older versions may be in the next batch. The
        arguments are the same as for `undecided`.
        """
        start = is_new.tobytes().rfind(1)
        if start >= 0:
            self._decided = bool(decides[start:].any())
        else:
            self._decided = self._decided or bool(decides.any())


class Picked(Struct):
    """A batch of write CF records, and which of them a reader at the scan's timestamp sees.

    - `keys`, `values`, `types`: the key, write record and record type of every version.
    - `candidates`: the indexes of the versions that passed a first filter and were fully parsed.
    - `records`: the parsed write records, one per candidate.
    - `rows`: the candidates that are visible. For each `row`, `candidates[row]` is the version's
      index in the batch.
    """

    keys: VersionKeys
    values: ByteStrings
    types: U8
    candidates: I64
    records: WriteRecords
    rows: I64

    def segment(self) -> EntrySegment:
        """Return the visible versions, each with its inlined value or its default CF key."""
        keys, values = self.keys.strings, self.values
        candidates, records, rows = self.candidates, self.records, self.rows
        among = slice(None) if len(rows) == len(candidates) else rows
        if len(rows) < len(keys):
            index = candidates[among]
            keys, values = keys.thinned(index).packed(), values.thinned(index)
        if records.fences.any():
            # Without the later version that a fence points to, readers take the key for deleted.
            fenced = np.flatnonzero(records.fences[among])
            cleared = ByteStrings.of([without_fence(values[row]) for row in fenced.tolist()])
            values = replaced(values, [(fenced, cleared)])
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
    """Filters write CF records down to the MVCC versions that a reader at one timestamp sees.

    Pass it the records in batches, in key order. These attributes describe the batches so far:

    - `user_key`: the last key, without its timestamp.
    - `newest_ts`: the highest commit timestamp, including versions too new to be visible.
    - `has_fenced`: whether any version was invisible because of TiKV's GC fence. Such a key
      disappears although it has no delete record.
    - `has_later_fence`: whether a GC fence will make a version invisible after the timestamp.
    """

    def __init__(self, start_ts: int, end_ts: int, deletes_after: int | None = None) -> None:
        """Prepare to select the versions visible at `end_ts` and committed after `start_ts`.

        If `deletes_after` is set, the deletes committed after that timestamp are selected, even in
        a full scan.
        """
        self._start_ts, self._end_ts = start_ts, end_ts
        self._deletes_after = (start_ts or None) if deletes_after is None else deletes_after
        self._decisions = DecidedKeys()
        self.has_fenced = self.has_later_fence = False
        self.user_key = b""
        self.newest_ts = 0

    def pick(self, keys: ByteStrings, values: ByteStrings) -> EntrySegment | None:
        """Return the visible versions in a batch of write CF records, or None if there are none.

        Raise CorruptionError for a corrupt record.
        """
        picked = self.look_at(keys, values)
        return picked.segment() if len(picked.rows) else None

    def look_at(self, keys: ByteStrings, values: ByteStrings) -> Picked:
        """Parse a batch of write CF records, and return it with its visible versions marked.

        Raise CorruptionError for a corrupt record.
        """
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
        # Avoid a copy if all versions are candidates, as in most of a store.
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
            self.has_later_fence |= int(records.fences.max()) > self._end_ts
            decides[candidates[fenced]] = True
            undecided = self._decisions.undecided(read.is_new, decides)
            is_emitted &= ~fenced
        rows = np.flatnonzero(is_emitted & (decides & undecided)[among])
        self._decisions.carry_over(read.is_new, decides)
        self.user_key = keys[len(keys) - 1][:-TS_SIZE]
        return Picked(read, values, types, candidates, records, rows)


def _at_key(record_error: DamagedRecordError, keys: ByteStrings, row: int) -> CorruptionError:
    return attach_raw_key(
        CorruptionError(
            f"{record_error} at key {private_key(keys[row])} in the write column family"
        ),
        keys[row],
    )
