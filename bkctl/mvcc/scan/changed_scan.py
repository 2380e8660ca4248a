"""Provides scanners that return only the differences between a store and a backup chain.

Each segment of a range (`bkctl.mvcc.scan.changed_segments`) is read in the first way that applies:

    way      reads                     applies if
    files    the store's small files   the large files remain, and records were only added
                                       (`bkctl.mvcc.scan.changed_files`)
    digest   the store                 the store at the chain's end timestamp has the chain's digest
    chain    the store and the chain   always (`bkctl.mvcc.scan.changed_records`)

The first two prove that the store at the chain's end timestamp still shows the chain's versions, so
that the changes are the versions committed since. A digest depends only on the keys and their
timestamps, so it also holds for another replica, and after a compaction.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.strings import I64, ByteStrings
from bkctl.mvcc.entries.key_digest import KeySum, SegmentSums
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.mvcc.scan.changed_files import MAX_HELD_BYTES, Batch, RangeFileReader, held_size
from bkctl.mvcc.scan.changed_records import RAW_PAIRS, WRITES, ChangedRecords, RecordSource
from bkctl.mvcc.scan.changed_segments import Segment, with_ends
from bkctl.mvcc.scan.lock_resolution import Decider
from bkctl.mvcc.scan.raw_scan import RawLayout, RawScanner
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.mvcc.scan.visible_versions import DecidedKeys
from bkctl.store.db.database import Database

_ANY_TIME = 1
# GC affects some key ranges of a store and not others, so past successes earn limited credit.
_MOST_CREDIT = 2
_CREDIT_WITHOUT_TRYING = 1 / 32


class Recorder(Struct):
    """Describes the segments of a store's key ranges for the next backup.

    - `secret`: the key for keyed hashing of the digests.
    - `most_segments`: the number of segments into which a range may be divided.
    - `has_decided`: whether the backup includes commits that the store has only as locks.
    """

    database: Database
    end_ts: int
    secret: bytes
    most_segments: int
    has_decided: bool = False

    def is_in_files(self, lower: bytes, upper: bytes) -> bool:
        """Return whether the write CF has every commit that the backup includes in a key range."""
        return not (self.has_decided and self.database.scan("lock", lower, upper).take(1))

    def files(self, lower: bytes, upper: bytes) -> RangeFileReader:
        """Return a reader for the state of a key range's files."""
        return RangeFileReader(self.database, lower, upper, self.end_ts, self.secret)

    def describe(self, sums: SegmentSums, upper: bytes, newest_ts: int) -> Iterator[Segment]:
        """Yield the segments up to `upper`, after a scan has added all visible keys to `sums`.

        `newest_ts` is the highest commit timestamp that the scan has read.
        """
        for each, end in with_ends([Segment(*each) for each in sums.segments()], upper):
            is_in_files = self.is_in_files(each.start, end)
            files = self.files(each.start, end).record(newest_ts) if is_in_files else None
            yield replace(each, files=files)


class Chain(Struct):
    """The earlier backups with which a store is compared, which end at `end_ts`.

    `scan` starts a scan of their records in a data key range.

    `credit` is a score that decides whether to try a segment's digest. That saves reading the chain
    if it matches, but costs a second scan of the store if it does not. The score rises with each
    match and falls with each mismatch. Digests are skipped while it is negative.
    """

    end_ts: int
    scan: Callable[[bytes, bytes], RecordSource]
    credit: float = _MOST_CREDIT


class ChangedScanner(EntryScanner):
    """A scanner of the changes that an incremental backup must add to its backup chain.

    After the scan, `segments` describes the range for the next backup.
    """

    def __init__(
        self,
        recorder: Recorder,
        chain: Chain,
        earlier: tuple[Segment, ...],
        upper: bytes,
        progress: Callable[[], None],
    ) -> None:
        """Prepare to scan the segments that the last backup recorded, up to the data key `upper`.

        `progress` is called for each batch that is read, and raises to cancel the scan.
        """
        super().__init__(recorder.database, earlier[0].start, upper, _ANY_TIME, recorder.end_ts)
        self._changes = _SegmentChanges(recorder, chain, progress)
        self._writes = _Batches(self._changes.scan(earlier, upper))
        self.segments = self._changes.segments

    def count_decided(self, decider: Decider) -> None:
        self._changes.decider = decider

    @property
    def newest_ts(self) -> int:
        return self._changes.newest_ts


class _Batches(Struct):
    batches: Iterator[Batch]

    def take(self) -> Batch | None:
        return next(self.batches, None)


class _SegmentChanges:
    """Finds the changed records of each segment, and collects the segments for the next backup."""

    def __init__(self, recorder: Recorder, chain: Chain, progress: Callable[[], None]) -> None:
        self._recorder, self._chain, self._progress = recorder, chain, progress
        self.decider: Decider | None = None
        self.segments: list[Segment] = []
        self.newest_ts = 0

    def scan(self, earlier: tuple[Segment, ...], upper: bytes) -> Iterator[Batch]:
        """Yield the changed keys and their write records, in key order."""
        recorder = self._recorder
        for number, (segment, end) in enumerate(with_ends(earlier, upper)):
            self._progress()
            found = None
            if segment.files is not None and recorder.is_in_files(segment.start, end):
                files = recorder.files(segment.start, end)
                found = files.find_additions(segment.files, self._chain.end_ts)
            if found is None:
                spare = recorder.most_segments - len(self.segments) - (len(earlier) - number)
                sums, newest_ts = yield from self._read(segment, end, 1 + max(0, spare))
                self.segments += recorder.describe(sums, end, newest_ts)
            else:
                # The versions that the changes replace were not read, so the digest is lost.
                digest = segment.digest if found.changes is None else b""
                self.segments.append(Segment(segment.start, digest, found.state))
                newest_ts = found.newest_ts
                if found.changes is not None:
                    yield found.changes
            self.newest_ts = max(self.newest_ts, newest_ts)

    def _read(
        self, segment: Segment, end: bytes, most: int
    ) -> Generator[Batch, None, tuple[SegmentSums, int]]:
        """Yield a segment's changes from all of its records in the store.

        Return the digests of at most `most` new segments, and the highest commit timestamp.
        """
        chain, secret = self._chain, self._recorder.secret
        is_tried = bool(segment.digest) and chain.credit >= 0
        if is_tried:
            store, sums = self._open(segment.start, end), SegmentSums(secret, segment.start, most)
            newer = _NewerRecords(store, chain.end_ts, KeySum(secret), sums)
            changes = newer.read(self._reported(store.reads()), segment.digest)
            chain.credit = min(_MOST_CREDIT, chain.credit + (-1 if changes is None else 1))
            if changes is not None:
                yield from changes
                return sums, store.newest_ts
        store, sums = self._open(segment.start, end), SegmentSums(secret, segment.start, most)
        visible = self._reported(store.shown())
        changed = ChangedRecords(visible, chain.scan(segment.start, end), WRITES, sums)
        yield from iter(changed.take, None)
        if segment.digest and not is_tried:
            chain.credit += _CREDIT_WITHOUT_TRYING if changed.has_removed else 1
        return sums, store.newest_ts

    def _open(self, lower: bytes, upper: bytes) -> EntryScanner:
        recorder, since = self._recorder, self._chain.end_ts
        store = EntryScanner(recorder.database, lower, upper, 0, recorder.end_ts, since)
        if self.decider is not None and not recorder.is_in_files(lower, upper):
            store.count_decided(self.decider)
        return store

    def _reported(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        for batch in batches:
            self._progress()
            yield batch


class _NewerRecords:
    """Selects the records that were committed since the last backup, if those are all changes.

    Commit timestamps do not reveal every change: GC may have removed a delete, for example. So this
    also hashes the keys that the store shows as of the last backup. If the hash equals that of the
    earlier backups' keys, nothing was missed.
    """

    def __init__(self, store: EntryScanner, since: int, past: KeySum, present: KeySum) -> None:
        """Prepare to select the records of `store` after `since`, the last backup's timestamp.

        The keys that are visible at `since` are added to `past`, and those that are visible at the
        new backup's timestamp to `present`.
        """
        self._since = np.uint64(since)
        self._past, self._present = DecidedKeys(), store.picker
        self._past_sum, self._present_sum = past, present

    def read(self, reads: Iterable[Batch], chain_digest: bytes) -> list[Batch] | None:
        """Return the changed keys and their write records among all records of the store.

        Return None if the store as of the last backup does not have the digest `chain_digest`, or
        if there are too many changes to hold until that is known.
        """
        keys: list[bytes] = []
        values: list[bytes] = []
        size = 0
        for read in reads:
            rows = self._newer(*read)
            newer = read[0].take(rows), read[1].take(rows)
            size += held_size(*newer)
            if size > MAX_HELD_BYTES:
                return None
            keys += newer[0].tolist()
            values += newer[1].tolist()
        # A GC fence removes a key without a delete, so any fence fails the proof. That is why the
        # past state needs no fence check.
        if self._present.has_fenced or self._past_sum.digest() != chain_digest:
            return None
        return [(ByteStrings.of(keys), ByteStrings.of(values))] if keys else []

    def _newer(self, keys: ByteStrings, values: ByteStrings) -> I64:
        """Return the indexes of the write records in a batch that belong in the incremental backup.

        Also update two digests: of the keys that were visible at the last backup's timestamp, and
        of those visible at the new backup's timestamp.
        """
        picked, numbers = self._present.look_at(keys, values), self._present_sum.numbers(keys)
        is_visible = np.zeros(len(keys), np.bool_)
        is_visible[picked.candidates.take(picked.rows)] = True
        is_put, is_old = picked.types == PUT, picked.keys.commit_ts <= self._since
        decided = is_old & (is_put | (picked.types == DELETE))
        was_visible = decided & self._past.undecided(picked.keys.is_new, decided)
        self._past.carry_over(picked.keys.is_new, decided)
        self._past_sum.add_numbers(numbers[was_visible & is_put])
        self._present_sum.add_selected(keys, numbers, is_visible & is_put)
        return np.flatnonzero(is_visible & ~is_old)


class ChangedRawScanner:
    """A scanner of the RawKV API V2 data that differs between a store and a backup chain."""

    def __init__(
        self,
        database: Database,
        family: str,
        lower: bytes,
        upper: bytes,
        layout: RawLayout,
        chain: RecordSource,
    ) -> None:
        """Prepare to scan the RawKV keys in `[lower, upper)` for changes since the previous backup.

        `chain` is a scan of the records in the earlier backups, and `layout.start_ts` is the
        timestamp of the latest of these backups.
        """
        self._visible = RawScanner(database, family, lower, upper, layout, shows_all=True)
        self._records = ChangedRecords(_batches(self._visible), chain, RAW_PAIRS, KeySum())

    @property
    def newest_ts(self) -> int:
        return self._visible.newest_ts

    def scan_batch(self) -> tuple[ByteStrings, ByteStrings] | None:
        """Return the next batch of changed RawKV data keys and values, or None at the end.

        Raise NoBaseError if the backup chain cannot serve as a base.
        """
        return self._records.take()


def _batches(scanner: RawScanner) -> Iterator[tuple[ByteStrings, ByteStrings]]:
    while (batch := scanner.scan_batch()) is not None:
        yield batch
