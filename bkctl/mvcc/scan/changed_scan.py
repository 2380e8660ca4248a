"""Provides scanners that return only the differences between a store and a backup chain.

Each segment of a range (`bkctl.mvcc.scan.changed_segments`) is read in the first way that applies:

    way      reads                     applies if
    files    the store's small files   the large files remain, and unchanged keys are as recorded
                                       (`bkctl.mvcc.scan.changed_files`)
    digest   the store                 the store at the chain's end timestamp has the chain's digest
    chain    the store and the chain   always (`bkctl.mvcc.scan.changed_records`)

The first two prove that the store still shows the chain's version of each key without a new one, so
that the changes are the versions committed since. A digest depends only on the keys, their
timestamps and what their write records show, so it also holds for another replica, and after a
compaction. It does not cover the default CF. Where a value there may have been replaced
(`bkctl.mvcc.scan.changed_values`), only the last way applies.

The first way does not read the versions that its changes replace, so it cannot remove them from the
digest. It adds to the digest instead, which then covers a history:

    the versions visible at H   +   all puts and deletes in (H, T]

H is the last timestamp at which the digest covered only visible versions, and T is the chain's end.
For each key, the chain shows the newest version in this set. That is true at H, and stays true
because each backup adds all puts and deletes of its time range to the set, and the newest of each
key to the chain. A reader of the store at T sees the newest version in the same selection of the
store's records, so equal digests again prove that the store at T equals the chain. If GC has
removed a version of the history, the digests differ, and the chain is read. While GC is held
between backups, changed segments are therefore scanned for a digest without history.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from enum import Enum, auto

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.strings import I64, ByteStrings
from bkctl.mvcc.entries.key_digest import KeySum, SegmentBudget, SegmentSums, add_digests
from bkctl.mvcc.format.version_batch import WriteRecords
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.mvcc.scan.changed_files import (
    MAX_HELD_BYTES,
    Additions,
    KeyLists,
    RangeFileReader,
    RecordedRange,
)
from bkctl.mvcc.scan.changed_overlay import Batch, held_size
from bkctl.mvcc.scan.changed_records import RAW_PAIRS, WRITES, ChangedRecords
from bkctl.mvcc.scan.changed_segments import Segment, with_ends
from bkctl.mvcc.scan.changed_values import (
    ChainRecordSource,
    Doubt,
    ValueComparison,
    find_doubt,
    may_have_backdated_values,
)
from bkctl.mvcc.scan.lock_resolution import Decider
from bkctl.mvcc.scan.raw_scan import RawLayout, RawScanner
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.mvcc.scan.visible_versions import DecidedKeys, Picker
from bkctl.store.db.database import Database
from bkctl.store.format.ingest_history import StoreMark

_ANY_TIME = 1
# Smaller batches of changes are joined, because writing a batch has a fixed cost.
_JOINED_BYTES = 4 << 20


class ChainRead(Enum):
    """The reason why a segment had to be compared with the backup chain."""

    REWRITTEN = auto()
    NO_LIST = auto()
    NO_DIGEST = auto()
    IMPORT = auto()
    MOVED = auto()


class Recorder(Struct):
    """Records digests and SST file states of key ranges, for the next incremental backup.

    - `secret`: the key for keyed hashing of the digests.
    - `budget`: the number of segments into which a range may be divided.
    - `records_files`: whether a later backup can find the same SST files.
    - `lists`: keeps the key lists of the small files.
    - `oldest_history_ts`: GC is expected to pass this timestamp before the next backup, but not the
      end timestamp, so no digest may depend on older versions. It is 0 if GC is not held back.
    - `has_decided`: whether the backup includes commits that the store has only as locks.
    """

    database: Database
    end_ts: int
    secret: bytes
    budget: SegmentBudget
    records_files: bool
    lists: KeyLists
    oldest_history_ts: int = 0
    has_decided: bool = False

    @property
    def mark(self) -> StoreMark | None:
        """The store's MANIFEST position, from which the next backup looks for ingested files."""
        history = self.database.ingest_history if self.records_files else None
        return None if history is None else history.mark

    def write_cf_is_complete(self, lower: bytes, upper: bytes) -> bool:
        """Return whether the write CF has every commit that the backup includes in a key range.

        It may not if a committed transaction still has locks in place of its write records.
        """
        return not (self.has_decided and self.database.scan("lock", lower, upper).take(1))

    def files(self, lower: bytes, upper: bytes) -> RangeFileReader:
        """Return a reader that detects changes to the write CF files in `[lower, upper)`."""
        return RangeFileReader(self.database, lower, upper, self.end_ts, self.secret, self.lists)

    def describe(self, sums: SegmentSums, upper: bytes, picker: Picker) -> Iterator[Segment]:
        """Yield the digest and SST file fingerprint of each subrange, for the next backup.

        `sums` has the digests of all visible keys in the scanned range, which ends at `upper`.
        `picker` is the MVCC filter that selected those keys.
        """
        records_files = self.records_files and not picker.has_later_fence
        for each, end in with_ends([Segment(*each) for each in sums.segments()], upper):
            files = None
            if records_files and self.write_cf_is_complete(each.start, end):
                files = self.files(each.start, end).record(picker.newest_ts)
            yield replace(each, files=files, has_imports=sums.has_imports)


class EarlierBackups(Struct):
    """The earlier backups with which a store is compared, which end at `end_ts`.

    `scan` starts a scan of their write CF in a data key range, and `scan_values` starts a scan of
    their default CF.
    """

    end_ts: int
    scan: Callable[[bytes, bytes], ChainRecordSource]
    scan_values: Callable[[bytes, bytes], ChainRecordSource]


class ChangedScanner(EntryScanner):
    """A scanner of the changes that an incremental backup must add to its backup chain.

    After the scan, `segments` describes the range for the next backup, and `chain_reads` has the
    reason for each segment that was compared with the chain.
    """

    def __init__(
        self,
        recorder: Recorder,
        chain: EarlierBackups,
        earlier: tuple[Segment, ...],
        upper: bytes,
        progress: Callable[[], None],
        mark: StoreMark | None,
    ) -> None:
        """Prepare to scan a key range that ends at `upper` for changes since the backups `chain`.

        `earlier` has the subranges and digests that the last backup recorded, and `recorder`
        computes the new ones. `progress` is called for each batch that is read, and raises to
        cancel the scan. `mark` is this store's MANIFEST position at the last backup, or None if
        that backup did not read the range from this store.
        """
        super().__init__(recorder.database, earlier[0].start, upper, _ANY_TIME, recorder.end_ts)
        self._changes = _SegmentChanges(recorder, chain, progress, mark)
        self._writes = _Batches(self._changes.scan(earlier, upper))
        self.segments, self.chain_reads = self._changes.segments, self._changes.chain_reads

    def count_decided(self, decider: Decider) -> None:
        self._changes.decider = decider

    @property
    def newest_ts(self) -> int:
        return self._changes.newest_ts


class _Batches(Struct):
    batches: Iterator[Batch]

    def take(self) -> Batch | None:
        pieces, size = [], 0
        for batch in self.batches:
            pieces.append(batch)
            # A few records can keep the large buffer of their scan in memory.
            size += max(held_size(*batch), len(batch[1].data))
            if size >= _JOINED_BYTES:
                break
        if not pieces:
            return None
        keys, values = zip(*pieces, strict=True)
        return ByteStrings.joined(keys), ByteStrings.joined(values)


class _SegmentChanges:
    """Finds a key range's changed records, one subrange (segment) at a time.

    It also collects each subrange's new digest in `segments`, for the next backup.
    """

    def __init__(
        self,
        recorder: Recorder,
        chain: EarlierBackups,
        progress: Callable[[], None],
        mark: StoreMark | None,
    ) -> None:
        self._recorder, self._chain, self._progress = recorder, chain, progress
        self._mark = mark
        self.decider: Decider | None = None
        self.segments: list[Segment] = []
        self.chain_reads: list[ChainRead] = []
        self.newest_ts = 0

    def scan(self, earlier: tuple[Segment, ...], upper: bytes) -> Iterator[Batch]:
        """Yield the changed keys and their write records, in key order."""
        recorder, since = self._recorder, self._chain.end_ts
        left = deque((e, end, recorder.files(e.start, end)) for e, end in with_ends(earlier, upper))
        while left:
            recorded, end, files = left.popleft()
            self._progress()
            doubt, found = self._doubt(recorded, end), None
            segment = Segment(recorded.start) if _is_affected(recorded, doubt) else recorded
            history_expires = self._history_expires(segment)
            if segment.files is not None and recorder.write_cf_is_complete(segment.start, end):
                found = files.find_additions(
                    segment.files, since, scans_changes=history_expires, later=self._unscanned(left)
                )
            if found and not (found.needs_scan or (history_expires and segment.history_ts)):
                self.segments.append(_extended(segment, found, since))
                self.newest_ts = max(self.newest_ts, found.newest_ts)
                if found.changes is not None:
                    yield found.changes
                continue
            budget = recorder.budget.without(len(self.segments) + len(left))
            scanned = yield from self._read_store(segment, end, budget, is_proved=bool(found))
            if scanned is None:
                self.chain_reads.append(_why_compared(recorded, doubt, files))
                scanned = yield from self._read_chain(segment.start, end, budget, doubt)
            sums, picker = scanned
            self.segments += recorder.describe(sums, end, picker)
            self.newest_ts = max(self.newest_ts, picker.newest_ts)

    def _history_expires(self, segment: Segment) -> bool:
        return (segment.history_ts or self._chain.end_ts) < self._recorder.oldest_history_ts

    def _unscanned(
        self, left: Iterable[tuple[Segment, bytes, RangeFileReader]]
    ) -> Iterator[RecordedRange]:
        """Yield the first segments of `left` whose changes can come from the small files alone."""
        for segment, _, files in left:
            if segment.files is None or self._history_expires(segment):
                return
            yield files, segment.files

    def _doubt(self, segment: Segment, end: bytes) -> Doubt:
        """Return which default CF values in `[segment.start, end)` an import may have replaced.

        Those values must be compared with the earlier backups.
        """
        place = self._recorder.database, segment.start, end, self._mark
        doubt = find_doubt(*place)
        since = self._chain.end_ts
        if _is_affected(segment, doubt) and not may_have_backdated_values(*place, since):
            return Doubt.NONE
        return doubt

    def _read_store(
        self, segment: Segment, end: bytes, budget: SegmentBudget, *, is_proved: bool
    ) -> Generator[Batch, None, tuple[SegmentSums, Picker] | None]:
        """Yield a segment's commits since the last backup, if they are all of its changes.

        Unless that `is_proved` already, the segment's digest must show it. Return the new digests,
        split within `budget`, and the scan's MVCC filter; or None, without yielding anything.
        """
        if not (is_proved or segment.digest):
            return None
        since, secret = self._chain.end_ts, self._recorder.secret
        store, sums = self._open(segment.start, end), SegmentSums(secret, segment.start, budget)
        newer = _NewerRecords(store.picker, since, segment, KeySum(secret), sums)
        has_same_digest = newer.read(self._reported(store.reads()))
        # A GC fence removes a key without a delete, so any fence fails the proof. That is why the
        # past state needs no fence check.
        if store.picker.has_fenced or not (is_proved or has_same_digest):
            return None
        if newer.held is None:
            yield from self._reported(self._open(segment.start, end, since).shown())
        else:
            yield from newer.held
        return sums, store.picker

    def _read_chain(
        self, start: bytes, end: bytes, budget: SegmentBudget, doubt: Doubt
    ) -> Generator[Batch, None, tuple[SegmentSums, Picker]]:
        """Yield the differences between the store and the chain, and return as `_read_store` does.

        `doubt` says which default CF values to compare.
        """
        chain, values = self._chain, None
        store, sums = self._open(start, end), SegmentSums(self._recorder.secret, start, budget)
        visible = self._reported(store.shown())
        if doubt is not Doubt.NONE:
            values = ValueComparison(
                store.long_values, lambda lower: chain.scan_values(lower, end), doubt
            )
        changed = ChangedRecords(visible, chain.scan(start, end), WRITES, sums, values)
        yield from iter(changed.take, None)
        return sums, store.picker

    def _open(self, lower: bytes, upper: bytes, start_ts: int = 0) -> EntryScanner:
        recorder, since = self._recorder, self._chain.end_ts
        store = EntryScanner(recorder.database, lower, upper, start_ts, recorder.end_ts, since)
        if self.decider is not None and not recorder.write_cf_is_complete(lower, upper):
            store.count_decided(self.decider)
        return store

    def _reported(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        for batch in batches:
            self._progress()
            yield batch


def _is_affected(segment: Segment, doubt: Doubt) -> bool:
    """Return whether an import may have replaced default CF values in the key range `segment`.

    The range's digest covers only the write CF, and would not show such a change.
    """
    return doubt is Doubt.ALL or (doubt is Doubt.IMPORTED and segment.has_imports)


def _why_compared(segment: Segment, doubt: Doubt, files: RangeFileReader) -> ChainRead:
    if _is_affected(segment, doubt):
        return ChainRead.IMPORT
    if files.lacks_list:
        return ChainRead.NO_LIST
    return ChainRead.REWRITTEN if segment.digest else ChainRead.NO_DIGEST


def _extended(segment: Segment, found: Additions, since: int) -> Segment:
    """Return the key range `segment` with a digest and file state that include new changes.

    `found` has the changes committed after `since`, the last backup's timestamp.
    """
    segment = replace(segment, has_imports=segment.has_imports or found.has_imports)
    if found.changes is None or not segment.digest:
        return replace(segment, files=found.state)
    digest = add_digests((segment.digest, found.history))
    return Segment(
        segment.start, digest, found.state, segment.history_ts or since, segment.has_imports
    )


class _NewerRecords:
    """Selects the records committed since the last backup, and checks that no others changed.

    Commit timestamps do not reveal every change: GC may have removed a delete, for example. So this
    also hashes the versions that the store has as of the last backup. If the hash equals the
    segment's digest, nothing was missed.

    `held` has the selected keys and write records, or is None if they took too much memory.
    """

    def __init__(
        self, picker: Picker, since: int, segment: Segment, past: KeySum, present: KeySum
    ) -> None:
        """Prepare to select the records after `since`, the last backup's timestamp.

        The versions that the digest of `segment` should cover are added to `past`. Those that
        `picker` finds visible at the new backup's timestamp are added to `present`.
        """
        self._since, self._history_ts = np.uint64(since), np.uint64(segment.history_ts or since)
        self._digest = segment.digest
        self._past, self._present = DecidedKeys(), picker
        self._past_sum, self._present_sum = past, present
        self.held: list[Batch] | None = None

    def read(self, reads: Iterable[Batch]) -> bool:
        """Scan the write records, and return whether the older ones match the segment's digest."""
        held, size = [], 0
        for read in reads:
            rows = self._newer(*read)
            keys, values = read[0].take(rows), read[1].take(rows)
            size += held_size(keys, values)
            if len(rows) and size <= MAX_HELD_BYTES:
                held.append((keys.compact(), values.compact()))
        self.held = held if size <= MAX_HELD_BYTES else None
        return self._past_sum.digest() == self._digest

    def _newer(self, keys: ByteStrings, values: ByteStrings) -> I64:
        """Return the indexes of the write records in a batch that belong in the incremental backup.

        Also update two digests: of the versions that the last backup's digest should cover, and of
        those visible at the new backup's timestamp.
        """
        picked = self._present.look_at(keys, values)
        is_parsed = len(picked.candidates) == len(keys)
        records = picked.records if is_parsed else WriteRecords.read(values, picked.types)
        numbers = self._present_sum.record_numbers(keys, records)
        is_visible = np.zeros(len(keys), np.bool_)
        is_visible[picked.candidates.take(picked.rows)] = True
        is_put, is_old = picked.types == PUT, picked.keys.commit_ts <= self._since
        is_delete, is_before = picked.types == DELETE, picked.keys.commit_ts <= self._history_ts
        if self._history_ts < self._since:
            in_history = is_old & ~is_before
            self._past_sum.add_versions(numbers, in_history & is_put, in_history & is_delete)
        decided = is_before & (is_put | is_delete)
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
        chain: ChainRecordSource,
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
