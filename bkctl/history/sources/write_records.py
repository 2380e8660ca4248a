"""Turns batches of write CF records and their default CF values into key histories.

The records of changed keys are selected with NumPy, so no Python code runs for an unchanged key.
A hot key, whose versions are too many or too large for memory, is turned from newest first to
oldest first by an external sort.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, groupby, islice
from operator import itemgetter
from pathlib import Path

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.history.model import MOST_BYTES, MOST_VERSIONS, KeyHistory, Version
from bkctl.mvcc.format.keys import TS_SIZE, attach_raw_key, decode_data_key, encode_ts
from bkctl.mvcc.format.raw_keys import decode_raw_keys
from bkctl.mvcc.format.version_batch import (
    DamagedRecordError,
    VersionKeys,
    WriteRecords,
    decode_timestamps,
    with_timestamps,
)
from bkctl.mvcc.format.write import LOCK, PUT, ROLLBACK
from bkctl.mvcc.scan.visible_versions import Picker
from bkctl.pitr.log.sorting import Sorter, sort_batches
from bkctl.user_data import private_key

Batch = tuple[ByteStrings, ByteStrings]
"""Data keys with timestamps in ascending order, and their values. A batch is never empty."""

_MOST_RECORDS = 1 << 14
# Precedes the value of a hot key's version while it is sorted: commit_ts, start_ts and the type.
_HEAD = struct.Struct(">QQB")
_Entries = Iterator[list[bytes]]
"""Batches of one key's versions in any order, each as a `_HEAD` and a value."""


class MvccRecords(Struct, frozen=True):
    """The MVCC records of a key range, which can be read once.

    `fetch` takes default CF keys, and yields them with their values in batches. The keys must
    ascend, also from one call to the next.
    """

    writes: Iterable[Batch]
    fetch: Callable[[ByteStrings], Iterable[Batch]]


def key_histories(
    records: MvccRecords, start_ts: int, end_ts: int, work_dir: Path | None = None
) -> Iterator[KeyHistory]:
    """Yield the keys with a version in (`start_ts`, `end_ts`], in key order.

    Raise CorruptionError if a record is corrupt or a value is missing, and StorageError if the
    versions of a hot key do not fit into `work_dir`.
    """
    return chain.from_iterable(history_batches(records, start_ts, end_ts, work_dir))


def history_batches(
    records: MvccRecords, start_ts: int, end_ts: int, work_dir: Path | None = None
) -> Iterator[list[KeyHistory]]:
    """Yield the results of `key_histories` in batches of a few MiB, which are never empty.

    A key whose versions are too many or too large for memory gets a batch of its own, and its
    versions are an iterator. The versions of all other keys are lists.
    """
    pieces = _regrouped(_selected(records.writes, start_ts, end_ts))
    for hot_key, group in groupby(pieces, itemgetter(0)):
        batches = (batch for _, batch in group)
        if hot_key:
            entries = _entries_of(hot_key, batches, records, work_dir)
            yield [_hot_history(hot_key, entries, start_ts, work_dir)]
        else:
            for keys, values in batches:
                yield from _histories(keys, values, records, start_ts, work_dir)


def visible_pairs(records: MvccRecords, ts: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the raw user keys and the values that a read at `ts` returns, in key order."""
    picker = Picker(0, ts)
    for batch in records.writes:
        if (visible := picker.pick(*batch)) is None:
            continue
        fetched = records.fetch(visible.default_keys)
        long_values = (value for _, values in fetched for value in values.tolist())
        keys, short_values = decode_raw_keys(visible.keys).tolist(), visible.short_values.tolist()
        for key, value, is_long in zip(keys, short_values, visible.is_long.tolist(), strict=True):
            yield key, next(long_values) if is_long else value


def _selected(writes: Iterable[Batch], start_ts: int, end_ts: int) -> Iterator[Batch]:
    """Filter write CF records: keep those in the time range, and the Put that precedes them."""
    picker = Picker(0, start_ts)
    last_key, is_last_changed = b"", False
    for keys, values in _in_small_batches(writes):
        read = VersionKeys.read(keys, last_key)
        last_key = keys[len(keys) - 1][:-TS_SIZE]
        is_older = read.commit_ts <= np.uint64(start_ts)
        is_selected = ~is_older & (read.commit_ts <= np.uint64(end_ts))
        rows = np.flatnonzero(is_selected & (values.lengths > 0))
        is_rollback = values.data.take(values.starts[rows]) == ROLLBACK
        is_selected[rows[is_rollback]] = False
        # Number 0 is the last key of the previous batch.
        key_numbers = np.cumsum(read.is_new)
        is_changed = np.zeros(int(key_numbers[-1]) + 1, np.bool_)
        is_changed[0] = is_last_changed
        is_changed[key_numbers[is_selected]] = True
        is_last_changed = bool(is_changed[-1])
        if len(older := np.flatnonzero(is_older & is_changed[key_numbers])):
            picked = picker.look_at(keys.take(older), values.take(older))
            is_selected[older[picked.candidates[picked.rows]]] = True
        if len(rows := np.flatnonzero(is_selected)):
            yield keys.take(rows), values.take(rows)


def _in_small_batches(batches: Iterable[Batch]) -> Iterator[Batch]:
    for keys, values in batches:
        for first in range(0, len(keys), _MOST_RECORDS):
            stop = first + _MOST_RECORDS
            yield keys.slice(first, stop), values.slice(first, stop)


def _regrouped(batches: Iterable[Batch]) -> Iterator[tuple[bytes, Batch]]:
    """Regroup write CF records so that a key spans batches only if it has very many versions.

    Yield (data key, batch) for each batch of such a key, and (b"", batch) for all other batches.
    """
    held: Batch | None = None
    hot_key = b""
    for batch in batches:
        keys, values = batch if held is None else _joined([held, batch])
        firsts = np.flatnonzero(VersionKeys.read(keys, b"").is_new)
        bounds = np.append(firsts, len(keys))
        is_hot = np.diff(bounds) > MOST_VERSIONS
        is_hot[0] |= keys[0][:-TS_SIZE] == hot_key
        done = 0
        for first, stop in zip(firsts[is_hot].tolist(), bounds[1:][is_hot].tolist(), strict=True):
            if done < first:
                yield b"", (keys.slice(done, first), values.slice(done, first))
            hot_key, done = keys[first][:-TS_SIZE], stop
            yield hot_key, (keys.slice(first, stop), values.slice(first, stop))
        if done < (last := int(firsts[-1])):
            yield b"", (keys.slice(done, last), values.slice(done, last))
        held = None
        if not is_hot[-1]:
            held = keys.slice(last, len(keys)).compact(), values.slice(last, len(keys)).compact()
    if held is not None:
        yield b"", held


def _joined(batches: list[Batch]) -> Batch:
    keys, values = zip(*batches, strict=True)
    return ByteStrings.joined(keys), ByteStrings.joined(values)


def _is_long(records: WriteRecords) -> np.typing.NDArray[np.bool_]:
    is_long: np.typing.NDArray[np.bool_] = (records.types == PUT) & (records.short_lengths < 0)
    return is_long


def _hot_history(
    data_key: bytes, entries: _Entries, start_ts: int, work_dir: Path | None
) -> KeyHistory:
    """Read all `entries` of one key, and return its history with an iterator of the versions."""
    versions = map(_version_of, chain.from_iterable(sort_batches(entries, work_dir)))
    oldest, raw_key = next(versions), decode_data_key(data_key)
    if oldest.commit_ts > start_ts:
        return KeyHistory(raw_key, None, chain([oldest], versions))
    return KeyHistory(raw_key, oldest.value, versions)


def _version_of(entry: bytes) -> Version:
    commit_ts, txn, kind = _HEAD.unpack_from(entry)
    return Version(commit_ts, txn, entry[_HEAD.size :] if kind == PUT else None, kind == LOCK)


def _entries_of(
    data_key: bytes, batches: Iterable[Batch], source: MvccRecords, work_dir: Path | None
) -> _Entries:
    """Yield the versions of a key whose write records are `batches`."""
    # The default CF is ordered by start_ts, which need not be the order of the commits.
    with contextlib.closing(Sorter(work_dir)) as by_start:
        for keys, stored in batches:
            records = _parse(keys, stored)
            starts, is_long = records.start_ts(np.arange(len(keys))), _is_long(records)
            columns = (decode_timestamps(keys), starts, records.types)
            heads = list(map(_HEAD.pack, *(each.tolist() for each in columns)))
            lengths = np.maximum(records.short_lengths, 0)
            short_starts = np.where(lengths > 0, records.short_starts, 0)
            values = ByteStrings(records.data, short_starts, lengths).tolist()
            yield [heads[n] + values[n] for n in np.flatnonzero(~is_long).tolist()]
            long_rows = np.flatnonzero(is_long).tolist()
            by_start.add([encode_ts(int(starts[n])) + heads[n] for n in long_rows])
        wanted = chain.from_iterable(by_start.batches())
        while some := list(islice(wanted, _MOST_RECORDS)):
            long_heads = (each[TS_SIZE:] for each in some)
            default_keys = ByteStrings.of([data_key + each[:TS_SIZE] for each in some])
            for _, chunk in source.fetch(default_keys):
                yield [next(long_heads) + value for value in chunk.tolist()]


def _histories(
    keys: ByteStrings,
    stored: ByteStrings,
    source: MvccRecords,
    start_ts: int,
    work_dir: Path | None,
) -> Iterator[list[KeyHistory]]:
    """Build key histories from write CF records that include all needed versions of each key."""
    read, records = VersionKeys.read(keys, b""), _parse(keys, stored)
    starts = records.start_ts(np.arange(len(keys)))
    is_put, is_short = records.types == PUT, records.short_lengths >= 0
    values = np.full(len(keys), None, object)
    short_values = ByteStrings(records.data, records.short_starts, records.short_lengths)
    short_rows = np.flatnonzero(is_put & is_short)
    values[short_rows] = _objects(short_values.take(short_rows))
    key_numbers = np.cumsum(read.is_new) - 1
    bounds = np.append(np.flatnonzero(read.is_new), len(keys))
    is_version = read.commit_ts > np.uint64(start_ts)

    def completed(first: int, stop: int) -> list[KeyHistory]:
        """Return the histories of the keys at positions `[first, stop)`, and free their values."""
        low, high = bounds[first], bounds[stop]
        # Versions are stored newest first, so reverse all of them, and slice from the end.
        rows = low + np.flatnonzero(is_version[low:high])[::-1]
        columns = (read.commit_ts[rows], starts[rows], values[rows], records.types[rows] == LOCK)
        versions = list(map(Version, *(each.tolist() for each in columns)))
        oldest = bounds[first + 1 : stop + 1] - 1
        counts = oldest - bounds[first:stop] + is_version[oldest]
        offsets = len(rows) - np.cumsum(counts)
        slices = map(slice, offsets.tolist(), (offsets + counts).tolist())
        before = np.where(is_version[oldest], np.array(None), values[oldest]).tolist()
        values[low:high] = None
        raw_keys = decode_raw_keys(keys.take(oldest)).tolist()
        return list(map(KeyHistory, raw_keys, before, map(versions.__getitem__, slices)))

    # The default CF is ordered by start_ts, and pessimistic transactions commit in another order.
    long_rows = np.flatnonzero(is_put & ~is_short)
    long_rows = long_rows[np.lexsort((~starts[long_rows], key_numbers[long_rows]))]
    chunks = iter(source.fetch(with_timestamps(keys.take(long_rows), starts[long_rows])))
    # Each long value's key, and then the end. A key is complete if it precedes `owners[fetched]`.
    owners = np.append(key_numbers[long_rows], len(bounds) - 1)
    sizes = np.zeros(len(keys), np.int64)
    done = fetched = 0

    def fetch_more() -> None:
        nonlocal fetched
        _, chunk = next(chunks)
        rows = long_rows[fetched : fetched + len(chunk)]
        values[rows], sizes[rows] = _objects(chunk), chunk.lengths
        fetched += len(chunk)

    def entries_of(number: int) -> _Entries:
        """Yield the versions of the key at position `number` as their values arrive."""
        rows = np.arange(bounds[number], bounds[number + 1])
        while True:
            is_waiting = is_put[rows] & np.equal(values[rows], np.array(None))
            known, rows = rows[~is_waiting], rows[is_waiting]
            columns = (read.commit_ts[known], starts[known], records.types[known])
            heads = map(_HEAD.pack, *(each.tolist() for each in columns))
            yield [head + (values[row] or b"") for head, row in zip(heads, known, strict=True)]
            values[known] = None
            if not len(rows):
                return
            fetch_more()

    while done < len(bounds) - 1:
        if (ready := int(owners[fetched])) > done:
            yield completed(done, ready)
            done = ready
        # The size of a value in the default CF is unknown until it is read.
        elif sizes[bounds[done] : bounds[done + 1]].sum() > MOST_BYTES:
            data_key = keys[int(bounds[done])][:-TS_SIZE]
            yield [_hot_history(data_key, entries_of(done), start_ts, work_dir)]
            done += 1
        else:
            fetch_more()


def _objects(strings: ByteStrings) -> np.typing.NDArray[np.object_]:
    return np.fromiter(strings.tolist(), object, len(strings))


def _parse(keys: ByteStrings, stored: ByteStrings) -> WriteRecords:
    try:
        return WriteRecords.read(stored)
    except DamagedRecordError as e:
        key = keys[e.row]
        message = f"{e} at key {private_key(key)} in the write column family"
        raise attach_raw_key(CorruptionError(message), key) from None
