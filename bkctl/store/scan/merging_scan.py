"""Merge SST files into the newest records of a key range, as RocksDB's iterator does.

Each sorted run of files yields records in internal key order: user key ascending, then sequence
number descending. The runs (`bkctl.store.scan.run_cursor`) are merged one batch at a time:

    read     blocks, always from the run at the lowest key, up to a byte budget
    decode   the blocks of all small runs together, as each decoding pass has a fixed cost
    cut      at the lowest end of any unfinished run; later records wait for the next batch
    merge    the decoded records with those left over from the previous batch

The first record of each user key is the visible one. It is returned if it is a value or a blob
index.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from typing import Any

import numpy as np
import numpy.typing as npt

from bkctl.codec.sorted_strings import common_with_previous, first_differences, search, stable_order
from bkctl.codec.stored_blocks import StoredBlocks, combine_blocks
from bkctl.codec.strings import I64, U8, ByteStrings, as_scalars, pads_well, shared_buffer
from bkctl.errors import CorruptionError
from bkctl.process import heartbeat
from bkctl.sst.read.batch_decoder import Columns
from bkctl.sst.read.key_expansion import Suffixes
from bkctl.store.scan.decoded_blocks import KIND_BITS, UnreadableError
from bkctl.store.scan.run_cursor import Cursor, Position, decoded, position
from bkctl.store.scan.table_cache import Tables
from bkctl.store.titan import blob_index
from bkctl.store.titan.stored import StoredValues
from bkctl.user_data import private_key

SCAN_CHUNK = 1 << 20
SEEK_CHUNK = 64 << 10
# Each batch costs 1 to 2 ms regardless of its size, and each record a few hundred bytes.
_MAX_CHUNK = 4 << 20
_MAX_RECORDS = 32_000
# Merging doubles that cost, which only matters if the records are smaller than this.
_SMALL_RECORD = 256
# The maximum number of turns per run in a batch; alternating per block is up to 4% slower.
_STEPS = 6
_KIND_MASK = np.uint64((1 << KIND_BITS) - 1)
_DELETION, _VALUE, _SINGLE_DELETION = 0, 1, 7
# Merge by binary search, not by sorting, if one input is this many times larger than the rest.
_MANY = 4


class MergedScan:
    """A scan that merges SST files and returns the newest value of each key, in batches.

    It covers the key range `[lower, upper)` in key order and omits deleted keys.
    """

    def __init__(
        self,
        tables: Tables,
        family: str,
        lower: bytes,
        upper: bytes,
        first: int,
        suffixes: Suffixes | None = None,
        reused_codec: str = "",
    ) -> None:
        """Start a scan of the key range `[lower, upper)` in a column family.

        - `tables`: the store's SST files.
        - `first`: about how many bytes the first batch reads from each sorted run of SST files.
        - `suffixes`: a filter on MVCC timestamps. Records that do not match may be omitted.
        - `reused_codec`: the codec of an SST writer. If it is set and there is no filter, the
          records come with their blocks, so that the writer need not encode them again.

        Raise UnreadableError or CorruptionError if this reader cannot read the files.
        """
        self._lower, self._upper, self._suffixes = lower, upper, suffixes
        if suffixes is not None:
            reused_codec = ""
        self._cursors = [
            Cursor(tables, run, lower, upper, reused_codec)
            for run in tables.runs(family, lower, upper)
        ]
        # The record size, and so the number of records, is unknown before the first batch.
        self._wanted = min(first * len(self._cursors), SCAN_CHUNK, _MAX_CHUNK)
        # The factor by which the limits of the next batch are raised.
        self._scale = 1
        # Decoded records that must wait for other runs, and the last position returned.
        self._held_back: Columns | None = None
        self._passed: Position | None = None
        self._last: bytes | None = None

    @property
    def last_key(self) -> bytes | None:
        """The key up to which all records have been returned, or None at the start."""
        return self._last

    def take(self) -> tuple[ByteStrings, StoredValues] | None:
        """Return the next batch of keys and values, or None at the end.

        Raise UnreadableError for a record that only RocksDB can read, CorruptionError or
        StorageError. After an error, `last_key` shows how far the scan got.
        """
        while self._cursors or self._held_back is not None:
            merged = self._merge_next_batch()
            if merged is None:
                continue
            keys, values = _visible_records(merged, self._last)
            self._last = merged.keys[len(merged) - 1]
            if len(keys):
                return keys, values
        return None

    def _merge_next_batch(self) -> Columns | None:
        """Read the next blocks of all sorted runs and merge their records into one batch.

        Return None if the batch has no records.
        """
        self._read()
        before = sum(cursor.taken for cursor in self._cursors)
        most = self._scale * _MAX_RECORDS * 3 // 2
        in_order, mixed = decoded(self._cursors, self._suffixes, self._held_back, most)
        size = sum(cursor.taken for cursor in self._cursors) - before
        count = sum(map(len, (*in_order, *mixed)))
        # If most records are filtered out, there is room to read more blocks.
        is_sparse = self._suffixes is not None and count < _MAX_RECORDS // 2
        is_merged = len(in_order) > 1 or bool(mixed)
        self._scale = 2 if is_merged and size < _SMALL_RECORD * count else 1
        self._wanted = min(4 * self._wanted, _MAX_CHUNK * (2 if is_sparse else self._scale))
        if count:
            self._wanted = min(self._wanted, size * self._scale * _MAX_RECORDS // count)
        self._cursors = [cursor for cursor in self._cursors if cursor.goes_on]
        if self._held_back is not None:
            (mixed or in_order).append(self._held_back)
            self._held_back = None
        if mixed:
            in_order.append(sort_records(mixed))
            mixed.clear()
        if self._cursors:
            self._cut(in_order, min(cursor.reached for cursor in self._cursors))
        if not in_order:
            return None
        merged = merge(in_order)
        in_order.clear()
        if self._passed is not None and position(merged, 0) <= self._passed:
            raise CorruptionError(
                f"the SST files are corrupt: keys are out of order at {private_key(merged.keys[0])}"
            )
        self._passed = position(merged, len(merged) - 1)
        return self._inside(merged)

    def _cut(self, pieces: list[Columns], bound: Position) -> None:
        """Remove the records after `bound` from the batches `pieces`, and save them for later.

        The scan cannot return those records yet, because unread SST blocks may hold smaller keys.
        """
        before: list[Columns] = []
        after: list[Columns] = []
        for piece in pieces:
            count = total = len(piece)
            if position(piece, total - 1) > bound:
                count = bisect_right(range(total), bound, key=partial(position, piece))
                after.append(piece.slice(count, total))
            if count:
                before.append(piece if count == total else piece.slice(0, count))
        pieces[:] = before
        self._held_back = merge(after).compact() if after else None

    def _read(self) -> None:
        """Read enough SST data blocks for the next batch of records.

        The sorted run (set of non-overlapping SST files) that is furthest behind in key order is
        read first, so that all runs advance together.
        """
        left = self._wanted
        least = left // (_STEPS * max(1, len(self._cursors)))
        lagging = [(cursor.reached, number) for number, cursor in enumerate(self._cursors)]
        heapq.heapify(lagging)
        # Every run must be started, as nothing is known about the keys of an unread run.
        while lagging and (left > 0 or not lagging[0][0][0]):
            # Report progress even while no wanted record is found.
            heartbeat.beat()
            number = heapq.heappop(lagging)[1]
            cursor = self._cursors[number]
            left -= cursor.plan(lagging[0][0][0] if lagging else None, least, max(left, 0))
            if cursor.goes_on:
                heapq.heappush(lagging, (cursor.reached, number))
        for cursor in self._cursors:
            heartbeat.beat()
            cursor.read()

    def _inside(self, merged: Columns) -> Columns | None:
        """Return the records of `merged` within the scan's key range, or None if it has none."""
        keys, count = merged.keys, range(len(merged))
        if self._lower <= keys[0] and keys[len(merged) - 1] < self._upper:
            return merged
        start = bisect_left(count, self._lower, key=keys.__getitem__)
        stop = bisect_left(count, self._upper, start, key=keys.__getitem__)
        return merged.slice(start, stop) if start < stop else None


def _visible_records(columns: Columns, previous: bytes | None) -> tuple[ByteStrings, StoredValues]:
    """Return the keys and values that a reader sees in the sorted record batch `columns`.

    Only the newest record of each key counts, and deleted keys are omitted. The key `previous` is
    omitted too, because the previous batch has already handled it.
    """
    kinds = columns.trailers & _KIND_MASK
    is_value = kinds == _VALUE
    is_blob = None
    if not is_value.all():
        is_blob = kinds == blob_index.KIND
        is_value |= is_blob
    if columns.is_distinct and columns.keys[0] != previous and is_value.all():
        return columns.keys, StoredValues(columns.values, is_blob)
    is_first = columns.keys.differs_from_previous(previous)
    is_known = is_value | (kinds == _DELETION) | (kinds == _SINGLE_DELETION)
    if not is_known.all():
        raise UnreadableError(
            "cannot read the SST files directly: an SST file has a record that is neither a "
            "value nor a deletion, which bkctl's built-in reader does not support"
        )
    stored = StoredValues(columns.values, is_blob)
    index = np.flatnonzero(is_first & is_value)
    if len(index) == len(columns):
        return columns.keys, stored
    return columns.keys.thinned(index), stored.thinned(index)


def merge(pieces: Sequence[Columns]) -> Columns:
    """Merge record batches that are each sorted by internal key into one sorted batch."""
    if len(pieces) == 1:
        return pieces[0]
    most = max(range(len(pieces)), key=lambda number: len(pieces[number]))
    others = [piece for number, piece in enumerate(pieces) if number != most]
    is_lopsided = len(pieces[most]) >= _MANY * sum(map(len, others))
    if is_lopsided and pads_well(*(piece.keys for piece in pieces)):
        merged = _insert_sorted(pieces[most], merge(others))
        if merged is not None:
            return merged
    return sort_records(pieces)


def sort_records(pieces: Sequence[Columns]) -> Columns:
    """Merge record batches by sorting all their records."""
    if not pads_well(*(piece.keys for piece in pieces)):
        return _sorted_unpadded(pieces)
    rows = _padded([piece.keys for piece in pieces])
    lengths = np.concatenate([piece.keys.lengths for piece in pieces])
    trailers = np.concatenate([piece.trailers for piece in pieces])
    order = stable_order(rows)
    # Reorder the rows physically, as they are traversed more than once.
    rows = rows.take(order, axis=0)
    common = np.zeros(len(rows), np.int64)
    common[1:] = first_differences(rows[1:], rows[:-1])
    is_equal = common == rows.shape[1]
    is_equal[0] = False
    if has_equal := bool(is_equal.any()):
        # Among equal padded keys the shorter comes first, and for one key the newer record.
        places = np.flatnonzero(is_equal | np.roll(is_equal, -1))
        some = order[places]
        groups = np.cumsum(~is_equal[places])
        order[places] = some[np.lexsort((~trailers[some], lengths[some], groups))]
    keys = ByteStrings.of_rows(rows, lengths.take(order))
    np.minimum(common[1:], keys.shorter(), out=common[1:])
    keys.common = common
    return Columns(keys, trailers.take(order), _values_in(order, pieces), not has_equal)


def _sorted_unpadded(pieces: Sequence[Columns]) -> Columns:
    """Merge record batches that have long keys among many short ones, by sorting Python objects."""
    listed = [key for piece in pieces for key in piece.keys.tolist()]
    trailers = np.concatenate([piece.trailers for piece in pieces])
    positions = list(zip(listed, (~trailers).tolist(), strict=True))
    order = np.array(sorted(range(len(listed)), key=positions.__getitem__))
    keys = ByteStrings.of(listed).take(order)
    keys.common = common_with_previous(keys)
    is_distinct = bool(keys.differs().all())
    return Columns(keys, trailers.take(order), _values_in(order, pieces), is_distinct)


def _padded(pieces: Sequence[ByteStrings], places: Sequence[I64] = ()) -> U8:
    """Copy several batches of keys into one zero-padded matrix with one key per row.

    `places` gives the target row numbers of each batch. By default, the batches follow one another.
    """
    width = max(keys.width or int(keys.lengths.max()) for keys in pieces)
    make = np.empty if all(keys.width == width for keys in pieces) else np.zeros
    rows, start = make((sum(map(len, pieces)), width), np.uint8), 0
    for number, keys in enumerate(pieces):
        if (own := keys.padded()).size:
            at = places[number] if places else slice(start, start + len(own))
            as_scalars(rows[:, : own.shape[1]], "V")[at] = as_scalars(own, "V")
        start += len(own)
    return rows


def _values_in(order: I64, pieces: Sequence[Columns]) -> ByteStrings:
    """Return the values of all record batches `pieces`, in the merged order given by `order`.

    `order` holds positions in the concatenated batches. Compressed source blocks stay attached to
    the result if an SST writer can still copy them unchanged.
    """
    values = ByteStrings.joined([piece.values for piece in pieces]).take(order)
    if any(piece.values.blocks is not None for piece in pieces):
        places = np.empty(len(order), np.int64)
        places[order] = np.arange(len(order))
        stops = list(accumulate(map(len, pieces)))
        values.blocks = _blocks_among(pieces, np.split(places, stops[:-1]))
    return values


def _blocks_among(pieces: Sequence[Columns], places: Sequence[I64]) -> StoredBlocks | None:
    """Find the compressed SST blocks whose records remain together after a merge.

    An SST writer can copy these blocks unchanged. `pieces` are the merged record batches, and
    `places` holds the new positions of each batch's records.
    """
    return combine_blocks(
        [
            piece.values.blocks.spread(own)
            for piece, own in zip(pieces, places, strict=True)
            if piece.values.blocks is not None
        ]
    )


def _insert_sorted(many: Columns, few: Columns) -> Columns | None:
    """Merge the small record batch `few` into the large batch `many` by binary search.

    Return None if a key of `few` has several records in `many`. The caller must then sort instead.
    """
    at, is_found = search(many.keys, few.keys)
    if len(same := np.flatnonzero(is_found)):
        if not many.is_distinct and not np.append(many.keys.differs(), True)[at[same]].all():
            return None
        at[same] += many.trailers[at[same]] > few.trailers[same]
    total = len(many) + len(few)
    places = at + np.arange(len(few))
    is_many = np.ones(total, np.bool_)
    is_many[places] = False
    others = is_many.nonzero()[0]
    # Each place gets a record of `many` first, which is faster than scattering these records.
    sources = np.zeros(total, np.int64)
    sources[others] = np.arange(len(many))

    def put(of_many: npt.NDArray[Any], of_few: npt.NDArray[Any]) -> npt.NDArray[Any]:
        merged = of_many.take(sources, axis=0, mode="clip")
        merged[places] = of_few
        return merged

    slots, inserted = many.keys.slots(), few.keys.padded()
    if slots is None or not 0 < inserted.shape[1] <= slots.shape[1]:
        rows = _padded([many.keys, few.keys], [others, places])
    else:
        rows = slots.take(sources, axis=0, mode="clip")
        as_scalars(rows[:, : inserted.shape[1]], "V")[places] = as_scalars(inserted, "V")
    keys = ByteStrings.of_rows(rows, put(many.keys.lengths, few.keys.lengths))
    assert many.keys.common is not None  # set in every decoded or merged batch
    # Only the inserted records and their successors have a new predecessor.
    keys.common = put(many.keys.common, at)
    new = np.concatenate((places[places > 0], places[places < total - 1] + 1))
    common = first_differences(rows.take(new, axis=0), rows.take(new - 1, axis=0))
    lengths, previous_lengths = keys.lengths[new], keys.lengths[new - 1]
    shorter = np.minimum(lengths, previous_lengths)
    shared = np.minimum(common, shorter)
    keys.common[new] = shared
    data, starts = shared_buffer([many.values, few.values])
    values = ByteStrings(data, put(*starts), put(many.values.lengths, few.values.lengths))
    values.blocks = _blocks_among([many, few], [others, places])
    is_distinct = many.is_distinct and few.is_distinct and not len(same)
    return Columns(keys, put(many.trailers, few.trailers), values, is_distinct)
