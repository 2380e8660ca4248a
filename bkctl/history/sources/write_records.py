"""Turns batches of write CF records and their default CF values into key histories.

The records of changed keys are selected with NumPy, so no Python code runs for an unchanged key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.history.model import KeyHistory, Version
from bkctl.mvcc.format.keys import TS_SIZE, attach_raw_key
from bkctl.mvcc.format.raw_keys import decode_raw_keys
from bkctl.mvcc.format.version_batch import (
    DamagedRecordError,
    VersionKeys,
    WriteRecords,
    with_timestamps,
)
from bkctl.mvcc.format.write import LOCK, PUT, ROLLBACK
from bkctl.mvcc.scan.visible_versions import Picker

Batch = tuple[ByteStrings, ByteStrings]
"""Data keys with timestamps in ascending order, and their values. A batch is never empty."""

_MOST_RECORDS = 1 << 14


class Records(Struct, frozen=True):
    """The MVCC records of a key range, which can be read once.

    `fetch` takes default CF keys, and yields them with their values in batches. The keys must
    ascend, also from one call to the next.
    """

    writes: Iterable[Batch]
    fetch: Callable[[ByteStrings], Iterable[Batch]]


def key_histories(records: Records, start_ts: int, end_ts: int) -> Iterator[KeyHistory]:
    """Yield the keys with a version in (`start_ts`, `end_ts`], in key order.

    Raise CorruptionError if a record is corrupt or a value is missing.
    """
    for keys, values in _whole_keys(_selected(records.writes, start_ts, end_ts)):
        yield from _histories(keys, values, records, start_ts)


def visible_pairs(records: Records, ts: int) -> Iterator[tuple[bytes, bytes]]:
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
    """Yield the versions in the time range, each key's followed by its Put as of `start_ts`."""
    picker = Picker(0, start_ts)
    last_key, is_last_changed = b"", False
    for keys, values in _in_small_batches(writes):
        read = VersionKeys.read(keys, last_key)
        last_key = keys[len(keys) - 1][:-TS_SIZE]
        is_older = read.commit_ts <= np.uint64(start_ts)
        is_selected = ~is_older & (read.commit_ts <= np.uint64(end_ts))
        rows = np.flatnonzero(is_selected & (values.lengths > 0))
        is_selected[rows[values.data.take(values.starts[rows]) == ROLLBACK]] = False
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


def _whole_keys(batches: Iterable[Batch]) -> Iterator[Batch]:
    """Regroup batches, so that all records of a key are in the same one."""
    held: list[Batch] = []
    last_key = b""
    for keys, values in batches:
        firsts = np.flatnonzero(VersionKeys.read(keys, last_key).is_new)
        count = len(keys)
        last_key, cut = keys[count - 1][:-TS_SIZE], int(firsts[-1]) if len(firsts) else 0
        if cut:
            held.append((keys.slice(0, cut), values.slice(0, cut)))
        if held and len(firsts):
            yield _joined(held)
            held = []
        held.append((keys.slice(cut, count).compact(), values.slice(cut, count).compact()))
    if held:
        yield _joined(held)


def _joined(batches: list[Batch]) -> Batch:
    keys, values = zip(*batches, strict=True)
    return ByteStrings.joined(keys), ByteStrings.joined(values)


def _histories(
    keys: ByteStrings, stored: ByteStrings, source: Records, start_ts: int
) -> Iterator[KeyHistory]:
    """Yield the histories of whole keys from their selected records."""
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

    def completed(first: int, stop: int) -> Iterator[KeyHistory]:
        """Return the histories of the keys with these numbers, and release their values."""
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
        return map(KeyHistory, raw_keys, before, map(versions.__getitem__, slices))

    # The default CF is ordered by start_ts, and pessimistic transactions commit in another order.
    long_rows = np.flatnonzero(is_put & ~is_short)
    long_rows = long_rows[np.lexsort((~starts[long_rows], key_numbers[long_rows]))]
    done = fetched = 0
    for _, chunk in source.fetch(with_timestamps(keys.take(long_rows), starts[long_rows])):
        values[long_rows[fetched : fetched + len(chunk)]] = _objects(chunk)
        fetched += len(chunk)
        if fetched < len(long_rows) and (ready := int(key_numbers[long_rows[fetched]])) > done:
            yield from completed(done, ready)
            done = ready
    yield from completed(done, len(bounds) - 1)


def _objects(strings: ByteStrings) -> np.typing.NDArray[np.object_]:
    return np.fromiter(strings.tolist(), object, len(strings))


def _parse(keys: ByteStrings, stored: ByteStrings) -> WriteRecords:
    try:
        return WriteRecords.read(stored)
    except DamagedRecordError as e:
        key = keys[e.row]
        message = f"{e} at key {key.hex().upper()} in the write column family"
        raise attach_raw_key(CorruptionError(message), key) from None
