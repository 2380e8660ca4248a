"""Compute the digests and the key lists by which replicas are compared, in a worker.

Replicas with the same data have different files, so their scans end batches at different keys. Each
column (keys, values, their lengths) therefore goes into a hash of its own, which makes a digest
independent of the batches. A chunk starts at each key whose hash has a certain form, so replicas
cut the same chunks wherever they have the same keys.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct, msgpack
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest, xxh3_128

from bkctl.codec.strings import ByteStrings, Mask
from bkctl.mvcc.check.value_sieve import ValueSieve
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.format.keys import TS_SIZE, decode_data_key, decode_ts
from bkctl.mvcc.format.lock import Lock, parse_lock
from bkctl.mvcc.format.write import DELETE
from bkctl.mvcc.scan.raw_scan import RawScanner
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.source.consumer import RangeScan, StoredRangeConsumer
from bkctl.source.replicas.messages import Chunk, Detail, ReplicaKeyState, ReplicaSummary

if TYPE_CHECKING:
    from bkctl.mvcc.entries.entry_batch import EntrySegment
    from bkctl.regions.plan import BackupRange
    from bkctl.source.worker.messages import ScanTask
    from bkctl.store.db.database import Database

CHUNK_KEYS = 1 << 12
"""The average number of keys in a chunk."""
_BATCH_BYTES = 8 << 20
_LOCKS_AT_A_TIME = 1024
_NO_VALUES = ByteStrings.of(())


class _Batch(Struct):
    """A batch of keys with their visible values.

    `is_long` marks the keys whose values are in the default CF; `long_values` has those values.
    """

    keys: ByteStrings
    values: ByteStrings
    is_long: Mask
    long_values: ByteStrings = _NO_VALUES
    records: ByteStrings | None = None

    def slice(self, start: int, stop: int) -> _Batch:
        first = int(np.count_nonzero(self.is_long[:start]))
        is_long = self.is_long[start:stop]
        long_values = self.long_values.slice(first, first + int(np.count_nonzero(is_long)))
        return _Batch(
            self.keys.slice(start, stop), self.values.slice(start, stop), is_long, long_values
        )


class _Digest:
    """The digest of the versions and locks from the data key `start` on."""

    def __init__(self, start: bytes) -> None:
        self.start = start
        self._columns = [(xxh3_128(), xxh3_128()) for _ in range(3)]
        self._kinds, self._locks = xxh3_128(), xxh3_128()

    def add(self, batch: _Batch) -> None:
        columns = batch.keys, batch.values, batch.long_values
        for (content, lengths), column in zip(self._columns, columns, strict=True):
            if len(column):
                content.update(np.ascontiguousarray(column.side_by_side()).data)
                lengths.update(column.lengths.astype("<u4").data)
        self._kinds.update(batch.is_long.tobytes())

    def add_lock(self, data_key: bytes, lock: Lock) -> None:
        self._locks.update(b"%b %d %d " % (data_key, lock.start_ts, _lock_checksum(lock)))

    def chunk(self) -> Chunk:
        hashes = (*(each for pair in self._columns for each in pair), self._kinds, self._locks)
        return Chunk(self.start, xxh3_128(b"".join(each.digest() for each in hashes)).digest())


def summarize_replica(
    task: ScanTask,
    detail: Detail,
    brange: BackupRange,
    database: Database,
    advance: Callable[[int, int], None],
) -> ReplicaSummary:
    """Return the digests or the key list by which the replicas of a key range are compared.

    `detail` selects one digest, a digest per chunk of keys, or a list of all keys. In chunks and
    key lists, a version whose value is missing counts as absent. Raise CorruptionError if the range
    cannot be read.
    """
    lost: list[bytes] = []
    batches = _counted(_batches(task, detail, brange, database, lost), advance)
    locks = _locks(task, brange, database)
    suffix = 0 if brange.is_raw else TS_SIZE
    if detail is Detail.KEYS:
        return ReplicaSummary(brange.store_index, keys=_key_states(batches, lost, locks, suffix))
    digests, hasher = [_Digest(brange.data_start_key)], KeySum()
    for batch in batches:
        start = 0
        if detail is Detail.CHUNKS:
            keys = batch.keys.trimmed(0, suffix)
            for cut in np.flatnonzero(hasher.numbers(keys) % np.uint64(CHUNK_KEYS) == 0).tolist():
                if keys[cut] > digests[-1].start:
                    digests[-1].add(batch.slice(start, cut))
                    digests.append(_Digest(keys[cut]))
                    start = cut
        digests[-1].add(batch.slice(start, len(batch.keys)) if start else batch)
    for data_key, lock in locks:
        number = bisect_right(digests, data_key, key=attrgetter("start")) - 1
        digests[number].add_lock(data_key, lock)
    return ReplicaSummary(brange.store_index, chunks=[each.chunk() for each in digests])


def _counted(batches: Iterator[_Batch], advance: Callable[[int, int], None]) -> Iterator[_Batch]:
    count = 0
    for batch in batches:
        advance(count := count + len(batch.keys), 0)
        yield batch


def _batches(
    task: ScanTask, detail: Detail, brange: BackupRange, database: Database, lost: list[bytes]
) -> Iterator[_Batch]:
    """Yield the visible MVCC versions or the RawKV pairs of a key range, in batches.

    With `Detail.KEYS`, the keys of versions whose values are missing are appended to `lost`.
    """
    lower, upper = brange.data_start_key, brange.data_end_key
    if task.is_raw:
        raw = RawScanner(database, task.family, lower, upper, task.raw_layout)
        while (pairs := raw.scan_batch()) is not None:
            yield _Batch(*pairs, np.zeros(len(pairs[0]), bool))
        return
    deletes_after = 0 if detail is Detail.KEYS else None
    scanner = EntryScanner(database, lower, upper, 0, task.end_ts, deletes_after)
    if detail is not Detail.RANGE:
        sieve = ValueSieve(database, upper, 1)
        scanner.sieve = partial(_noting_losses, sieve, lost) if detail is Detail.KEYS else sieve
    while (entries := scanner.scan_entries(_BATCH_BYTES)) is not None:
        for segment in entries.segments:
            for part, values in scanner.long_values.of(segment):
                yield _Batch(part.keys, part.short_values, part.is_long, values, part.values)


def _noting_losses(
    sieve: ValueSieve, lost: list[bytes], segment: EntrySegment
) -> EntrySegment | None:
    if (kept := sieve(segment)) is not segment:
        lost += set(segment.keys.tolist()).difference(() if kept is None else kept.keys.tolist())
    return kept


def _locks(task: ScanTask, brange: BackupRange, database: Database) -> Iterator[tuple[bytes, Lock]]:
    if task.is_raw:
        return
    scan = database.scan("lock", brange.data_start_key, brange.data_end_key)
    while records := scan.take(_LOCKS_AT_A_TIME):
        for data_key, value in records:
            if (lock := parse_lock(value)).blocks(decode_data_key(data_key), task.end_ts):
                yield data_key, lock


def _lock_checksum(lock: Lock) -> int:
    return xxh3_64_intdigest(lock.short_value or b"", lock.lock_type)


def _key_states(
    batches: Iterator[_Batch], lost: list[bytes], locks: Iterator[tuple[bytes, Lock]], suffix: int
) -> list[ReplicaKeyState]:
    found: dict[bytes, ReplicaKeyState] = {}
    for batch in batches:
        long_values = iter(batch.long_values.tolist())
        records = [b""] * len(batch.keys) if batch.records is None else batch.records.tolist()
        for key, value, is_long, record in zip(
            batch.keys.tolist(), batch.values.tolist(), batch.is_long.tolist(), records, strict=True
        ):
            own, ts = (key[:-suffix], decode_ts(key[-suffix:])) if suffix else (key, 0)
            if record and record[0] == DELETE:
                found[own] = ReplicaKeyState(own, newest_ts=ts)
            else:
                checksum = xxh3_64_intdigest(next(long_values) if is_long else value)
                found[own] = ReplicaKeyState(own, ts, checksum, newest_ts=ts)
    for key in lost:
        found[key[:-TS_SIZE]] = ReplicaKeyState(key[:-TS_SIZE], lost_ts=decode_ts(key[-TS_SIZE:]))
    for key, lock in locks:
        state = found.get(key, ReplicaKeyState(key))
        found[key] = replace(
            state,
            lock_ts=lock.start_ts,
            lock_checksum=_lock_checksum(lock),
            newest_ts=max(state.newest_ts, lock.start_ts),
        )
    return list(found.values())


class ReplicaSummarizer(StoredRangeConsumer, frozen=True):
    """Summarizes a replica's data and blocking locks at `end_ts` in a worker, for comparison."""

    detail: Detail = Detail.RANGE

    def summarize(self, scan: RangeScan) -> bytes:
        return msgpack.encode(
            summarize_replica(scan.task, self.detail, scan.brange, scan.database, scan.advance)
        )
