"""The newest records of a key range out of many SST files, as RocksDB's iterator shows them.

Each run of files gives its records in the order of their internal keys: user key ascending, then
sequence number descending. The runs (`bkctl.store.scan.run_cursor`) are merged a window at a time:

    read     blocks of all runs, always of the one that is furthest behind, up to a number of bytes
    decode   all blocks of small runs at once: each step of looking at records has its cost
    cut      where the first run ends that goes on: what lies behind is left for the next window
    merge    what is decoded with what was left of the window before

Of each user key the first record counts, and is shown if it is a value or the index of one in a
blob file.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from bkctl.codec.sorted_strings import first_differences, search, stable_order
from bkctl.codec.stored_blocks import StoredBlocks, together
from bkctl.codec.strings import I64, U8, ByteStrings, as_scalars
from bkctl.errors import CorruptionError
from bkctl.process import heartbeat
from bkctl.sst.read.batch_decoder import Columns
from bkctl.sst.read.key_expansion import Suffixes
from bkctl.store.scan.decoded_blocks import KIND_BITS, UnreadableError
from bkctl.store.scan.run_cursor import Cursor, Position, decoded, position
from bkctl.store.scan.table_cache import Tables
from bkctl.store.titan import blob_index
from bkctl.store.titan.stored import StoredValues

SCAN_CHUNK = 1 << 20
SEEK_CHUNK = 64 << 10
# Each window costs a millisecond or two, whatever its size; each record in it some hundred bytes.
_MAX_CHUNK = 4 << 20
_MAX_RECORDS = 32_000
# Runs take turns in so many steps of a window, or fewer: block by block costs up to 4 % more.
_STEPS = 6
_KIND_MASK = np.uint64((1 << KIND_BITS) - 1)
_DELETION, _VALUE, _SINGLE_DELETION = 0, 1, 7
# To how many records one more is put by looking up its place.
_MANY = 4


class MergedScan:
    """The records of `[lower, upper)` that a reader of the newest state sees, in key order."""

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
        """Read about `first` bytes of each run to begin with.

        Records without any of `suffixes` may be left out; where none are, values know the blocks
        compressed with `reused_codec` that their records make up. Raises UnreadableError or
        CorruptionError where the files cannot be read this way.
        """
        self._lower, self._upper, self._suffixes = lower, upper, suffixes
        if suffixes is not None:
            reused_codec = ""
        self._cursors = [
            Cursor(tables, run, lower, upper, reused_codec)
            for run in tables.runs(family, lower, upper)
        ]
        # How small its records are, and so how many, is not known before the first window.
        self._wanted = min(first * len(self._cursors), SCAN_CHUNK, _MAX_CHUNK)
        # Records at hand that others may come before, and up to where all were given.
        self._rest: Columns | None = None
        self._passed: Position | None = None
        self._last: bytes | None = None

    @property
    def last_key(self) -> bytes | None:
        """All records up to this key were taken; None where none were."""
        return self._last

    def take(self) -> tuple[ByteStrings, StoredValues] | None:
        """The next keys and values, about as many as a window has; None at the end.

        Raises UnreadableError for a record only RocksDB can read, CorruptionError, StorageError;
        `last_key` then tells how far the scan came.
        """
        while self._cursors or self._rest is not None:
            merged = self._window()
            if merged is None:
                continue
            keys, values = _shown(merged, self._last)
            self._last = merged.keys[len(merged) - 1]
            if len(keys):
                return keys, values
        return None

    def _window(self) -> Columns | None:
        """The next records of all runs in order; None where there are none up to its end."""
        self._read()
        before = sum(cursor.taken for cursor in self._cursors)
        most = _MAX_RECORDS * 3 // 2
        in_order, mixed = decoded(self._cursors, self._suffixes, self._rest, most)
        size = sum(cursor.taken for cursor in self._cursors) - before
        count = sum(map(len, (*in_order, *mixed)))
        # Where most records are left out, the few that are not leave room for more blocks.
        is_sparse = self._suffixes is not None and count < _MAX_RECORDS // 2
        self._wanted = min(4 * self._wanted, _MAX_CHUNK * (2 if is_sparse else 1))
        if count:
            self._wanted = min(self._wanted, size * _MAX_RECORDS // count)
        self._cursors = [cursor for cursor in self._cursors if cursor.goes_on]
        if self._rest is not None:
            (mixed or in_order).append(self._rest)
            self._rest = None
        if mixed:
            in_order.append(_sorted(mixed))
            mixed.clear()
        if self._cursors:
            self._cut(in_order, min(cursor.reached for cursor in self._cursors))
        if not in_order:
            return None
        merged = merge(in_order)
        in_order.clear()
        if self._passed is not None and position(merged, 0) <= self._passed:
            raise CorruptionError(f"keys are out of order at {merged.keys[0].hex().upper()}")
        self._passed = position(merged, len(merged) - 1)
        return self._inside(merged)

    def _cut(self, pieces: list[Columns], bound: Position) -> None:
        """Take out of some pieces what lies behind `bound`, and keep it for the next window."""
        before: list[Columns] = []
        behind: list[Columns] = []
        for piece in pieces:
            count = total = len(piece)
            if position(piece, total - 1) > bound:
                count = bisect_right(range(total), bound, key=partial(position, piece))
                behind.append(piece.slice(count, total))
            if count:
                before.append(piece if count == total else piece.slice(0, count))
        pieces[:] = before
        self._rest = merge(behind).compact() if behind else None

    def _read(self) -> None:
        """Read a window's blocks: the run that is behind goes on until another is."""
        left = self._wanted
        least = left // (_STEPS * max(1, len(self._cursors)))
        behind = [(cursor.reached, number) for number, cursor in enumerate(self._cursors)]
        heapq.heapify(behind)
        # All runs have to be begun: nothing is known of the others.
        while behind and (left > 0 or not behind[0][0][0]):
            # However long nothing is found that is wanted, this goes on.
            heartbeat.beat()
            number = heapq.heappop(behind)[1]
            cursor = self._cursors[number]
            left -= cursor.plan(behind[0][0][0] if behind else None, least, max(left, 0))
            if cursor.goes_on:
                heapq.heappush(behind, (cursor.reached, number))
        for cursor in self._cursors:
            heartbeat.beat()
            cursor.read()

    def _inside(self, merged: Columns) -> Columns | None:
        """Those in the range: blocks at its ends have others, too."""
        keys, count = merged.keys, range(len(merged))
        if self._lower <= keys[0] and keys[len(merged) - 1] < self._upper:
            return merged
        start = bisect_left(count, self._lower, key=keys.__getitem__)
        stop = bisect_left(count, self._upper, start, key=keys.__getitem__)
        return merged.slice(start, stop) if start < stop else None


def _shown(columns: Columns, previous: bytes | None) -> tuple[ByteStrings, StoredValues]:
    """The records that are the first of their user key, and values; `previous` is passed."""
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
        raise UnreadableError("a record that is neither a value nor a deletion")
    stored = StoredValues(columns.values, is_blob)
    index = np.flatnonzero(is_first & is_value)
    if len(index) == len(columns):
        return columns.keys, stored
    return columns.keys.thinned(index), stored.thinned(index)


def merge(pieces: Sequence[Columns]) -> Columns:
    """The records of all pieces, each in the order of internal keys, in that order."""
    if len(pieces) == 1:
        return pieces[0]
    most = max(range(len(pieces)), key=lambda number: len(pieces[number]))
    others = [piece for number, piece in enumerate(pieces) if number != most]
    if len(pieces[most]) >= _MANY * sum(map(len, others)):
        merged = _put_among(pieces[most], merge(others))
        if merged is not None:
            return merged
    return _sorted(pieces)


def _sorted(pieces: Sequence[Columns]) -> Columns:
    """Merge by sorting all records."""
    rows = _padded([piece.keys for piece in pieces])
    lengths = np.concatenate([piece.keys.lengths for piece in pieces])
    trailers = np.concatenate([piece.trailers for piece in pieces])
    order = stable_order(rows)
    # Moved into order, as they will be gone through more than once.
    rows = rows.take(order, axis=0)
    common = np.zeros(len(rows), np.int64)
    common[1:] = first_differences(rows[1:], rows[:-1])
    is_equal = common == rows.shape[1]
    is_equal[0] = False
    if has_equal := bool(is_equal.any()):
        # Of those the shorter key comes first, and of one key the newer record.
        places = np.flatnonzero(is_equal | np.roll(is_equal, -1))
        some = order[places]
        groups = np.cumsum(~is_equal[places])
        order[places] = some[np.lexsort((~trailers[some], lengths[some], groups))]
    keys = ByteStrings.of_rows(rows, lengths.take(order))
    np.minimum(common[1:], keys.shorter(), out=common[1:])
    keys.common = common
    return Columns(keys, trailers.take(order), _values_in(order, pieces), not has_equal)


def _padded(pieces: Sequence[ByteStrings], places: Sequence[I64] = ()) -> U8:
    """The keys of all pieces as rows of one matrix, with zeros behind the shorter ones.

    Those of each piece are at its `places`, or behind those of the piece before.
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
    """The values of all pieces, by their numbers among those of all, and their blocks."""
    values = ByteStrings.joined([piece.values for piece in pieces]).take(order)
    if any(piece.values.blocks is not None for piece in pieces):
        places = np.empty(len(order), np.int64)
        places[order] = np.arange(len(order))
        values.blocks = _blocks_among(pieces, places)
    return values


def _blocks_among(pieces: Sequence[Columns], places: I64) -> StoredBlocks | None:
    """The pieces' blocks, whose records, in the order of the pieces, get to `places`."""
    stops = np.cumsum([len(piece) for piece in pieces]).tolist()
    return together(
        [
            piece.values.blocks.spread(places[stop - len(piece) : stop])
            for piece, stop in zip(pieces, stops, strict=True)
            if piece.values.blocks is not None
        ]
    )


def _put_among(many: Columns, few: Columns) -> Columns | None:
    """Merge by looking up where each of a few records belongs.

    None where that cannot be told so: of one of their keys there are several among the many.
    """
    at, is_there = search(many.keys, few.keys)
    if len(same := np.flatnonzero(is_there)):
        if not many.is_distinct and not np.append(many.keys.differs(), True)[at[same]].all():
            return None
        at[same] += many.trailers[at[same]] > few.trailers[same]
    total = len(many) + len(few)
    places = at + np.arange(len(few))
    left = np.ones(total, np.bool_)
    left[places] = False
    order = np.empty(total, np.int64)
    others = np.flatnonzero(left)
    order[others], order[places] = np.arange(len(many)), np.arange(len(many), total)

    def put(of_many: npt.NDArray[Any], of_few: npt.NDArray[Any]) -> npt.NDArray[Any]:
        return np.concatenate((of_many, of_few)).take(order)

    rows = _padded([many.keys, few.keys], [others, places])
    keys = ByteStrings.of_rows(rows, put(many.keys.lengths, few.keys.lengths))
    assert many.keys.common is not None  # as of all that were decoded or merged
    # Only the few, and those behind them, have new neighbours.
    keys.common = put(many.keys.common, at)
    new = np.concatenate((places[places > 0], places[places < total - 1] + 1))
    common = first_differences(rows.take(new, axis=0), rows.take(new - 1, axis=0))
    keys.common[new] = np.minimum(common, np.minimum(keys.lengths[new], keys.lengths[new - 1]))
    is_distinct = many.is_distinct and few.is_distinct and not len(same)
    return Columns(
        keys, put(many.trailers, few.trailers), _values_in(order, [many, few]), is_distinct
    )
