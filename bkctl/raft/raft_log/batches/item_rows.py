"""Parses the items of thousands of log batches at once, into one row of numbers for each item.

An item's position depends on the item before it, so all batches advance together, by one item in
each round. Only the three items that make up nearly all of a log are parsed this way: entries, a
Raft state and a compaction. A batch with anything else is left to `batch.read_items`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from bkctl.codec.strings import I64, U8, U64, Mask
from bkctl.raft.raft_log.batches.batch import (
    CHECKSUM_SIZE,
    COMMAND_ITEM,
    COMPACT,
    DELETE,
    ENTRIES,
    ENTRIES_ITEM,
    PUT,
    VALUE_ITEM,
    Item,
    read_items,
)
from bkctl.raft.raft_log.batches.batch_run import BatchRun
from bkctl.raft.raft_log.batches.region_index import RAFT_STATE_KEY

REGION, KIND, INDEX, COUNT, PLACE = range(5)
STATE = 5
"""The kind of a row that sets a Region's Raft state. The other kinds are those of `Item`."""
_KIND_BITS = 8
_KIND_MASK = (1 << _KIND_BITS) - 1
# The first four bytes after the Region ID, as a little-endian number.
_PUT_STATE = int.from_bytes(bytes([VALUE_ITEM, 1, 1]) + RAFT_STATE_KEY, "little")
_COMPACT = COMMAND_ITEM | 2 << 8
_WORD = 8
# A round costs as much as `read_items` needs for this many items.
_MIN_BATCHES = 24


class ItemRows(NamedTuple):
    """Raft Engine log operations (items) as a table of numbers, in log order within each Region.

    `columns[REGION]` has the Region IDs, and so on. PLACE is the location of the item's batch. For
    a row with a key or a value, INDEX and COUNT are the offset and the size of both in `strings`,
    and the upper bits of KIND are the size of the key.
    """

    columns: U64
    strings: U8

    @property
    def size(self) -> int:
        """The number of rows."""
        return int(self.columns.shape[1])

    def take(self, rows: I64) -> ItemRows:
        """Return a copy that has only the given rows, and only their keys and values."""
        columns = self.columns.take(rows, axis=1)
        own = _with_strings(columns)
        starts, sizes = (columns[column][own].view(np.int64) for column in (INDEX, COUNT))
        strings, columns[INDEX][own] = _gather(self.strings, starts, sizes)
        return ItemRows(columns, strings)

    def items(self) -> Iterator[tuple[Item, int]]:
        """Yield each row as an `Item` without entry offsets, and the position of its log batch."""
        strings = self.strings.tobytes()
        for region_id, kind, index, count, place in zip(*self.columns.tolist(), strict=True):
            if kind == STATE:
                item = Item(PUT, region_id, 0, 0, RAFT_STATE_KEY, strings[index : index + count])
            elif kind < PUT:
                item = Item(kind, region_id, index, count, b"", b"")
            else:
                value_at = index + (kind >> _KIND_BITS)
                key, value = strings[index:value_at], strings[value_at : index + count]
                item = Item(kind & _KIND_MASK, region_id, 0, 0, key, value)
            yield item, place


def join_rows(parts: Sequence[ItemRows]) -> ItemRows:
    """Concatenate several tables of Raft Engine log operations into one, in order."""
    columns = np.concatenate([part.columns for part in parts], axis=1)
    lengths = [len(part.strings) for part in parts]
    shifts = np.repeat(np.cumsum([0, *lengths[:-1]]), [part.size for part in parts])
    columns[INDEX] += shifts.astype(np.uint64) * (columns[KIND] >= PUT)
    return ItemRows(columns, np.concatenate([part.strings for part in parts]))


def rows_of(batches: Sequence[tuple[int, Sequence[Item]]]) -> ItemRows:
    """Convert parsed Raft Engine log batches to a table with one row per operation.

    Each batch is a pair of its location (`pack_place`) and its operations.
    """
    rows: list[tuple[int, int, int, int, int]] = []
    strings = bytearray()
    for place, items in batches:
        for kind, region_id, index, count, key, value in items:
            if kind in (PUT, DELETE):
                is_state = kind == PUT and key == RAFT_STATE_KEY
                own = value if is_state else key + value
                tag = STATE if is_state else kind | len(key) << _KIND_BITS
                rows.append((region_id, tag, len(strings), len(own), place))
                strings += own
            elif kind != ENTRIES or count:
                rows.append((region_id, kind, index, count, place))
    columns = np.array(rows, np.uint64).reshape(-1, PLACE + 1).T
    return ItemRows(np.ascontiguousarray(columns), np.frombuffer(strings, np.uint8))


def read_rows(data: bytes, run: BatchRun, place: int) -> ItemRows:
    """Parse verified Raft Engine log batches into a table with one row per operation.

    `run` has the batches' offsets in `data`. `place` is the file and offset at which `data` starts,
    packed by `pack_place`.

    Raise the errors of `read_items`.
    """
    sizes = run.ends - run.items_at - CHECKSUM_SIZE
    blocks, starts = _gather(np.frombuffer(data, np.uint8), run.items_at, sizes)
    tokens = _Tokens(blocks)
    positions, batches, is_parsed = _find_items(tokens, starts, starts + sizes)
    columns, is_exact = _decode_items(tokens, positions)
    columns[PLACE] = run.starts[batches] + place
    is_parsed[batches[~is_exact]] = False
    rows = ItemRows(columns, blocks)
    if is_parsed.all():
        return rows
    others = np.flatnonzero(~is_parsed)
    bounds = zip(*(column[others].tolist() for column in run), strict=True)
    rest = rows_of(
        [(place + start, read_items(data[at : end - CHECKSUM_SIZE])) for start, at, end in bounds]
    )
    both = join_rows([ItemRows(columns.compress(is_parsed[batches], axis=1), blocks), rest])
    order = np.argsort(both.columns[PLACE], kind="stable")
    return ItemRows(both.columns.take(order, axis=1), both.strings)


class _Tokens:
    """Reads varints at many positions of a buffer. Past its end, the results are arbitrary."""

    def __init__(self, data: U8) -> None:
        padded = np.concatenate([data, np.zeros(2 * _WORD, np.uint8)])
        self.size = len(data)
        self._words = np.ndarray((len(data) + _WORD,), "<i8", padded, strides=(1,))
        is_last = padded[: len(data) + _WORD] < 0x80
        self._ends = np.flatnonzero(is_last) + 1
        self._ended_before = np.cumsum(is_last, dtype=np.int32) - is_last

    def words(self, at: I64) -> I64:
        """Return the eight bytes at each position as a little-endian number."""
        words: I64 = self._words[np.minimum(at, self.size)]
        return words

    def skip(self, at: I64, more: I64 | int = 0) -> I64:
        """Skip `1 + more` varints from each of the offsets `at`, and return the new offsets."""
        return self._ends.take(self._ended_before.take(at, mode="clip") + more, mode="clip")

    def numbers(self, at: I64) -> tuple[I64, I64]:
        """Decode varints of up to 8 bytes at the offsets `at`; return values and end offsets."""
        word = self.words(at)
        last_bits = ~word & ~0x7F7F7F7F7F7F7F7F
        word &= (last_bits ^ last_bits - 1) & 0x7F7F7F7F7F7F7F7F
        word = word & 0x007F007F007F007F | (word & 0x7F007F007F007F00) >> 1
        word = word & 0x00003FFF00003FFF | (word & 0x3FFF00003FFF0000) >> 2
        return word & 0x000000000FFFFFFF | (word & 0x0FFFFFFF00000000) >> 4, self.skip(at)


def _find_items(tokens: _Tokens, starts: I64, ends: I64) -> tuple[I64, I64, Mask]:
    """Locate the operations (items) of many Raft Engine log batches at once.

    The items of batch `i` are at `[starts[i], ends[i])` in `tokens`. Return each item's offset,
    each item's batch index, and a mask of the batches that were parsed to their end.

    Every item is assumed to be an append, a Raft state or a compaction; `_decode_items` checks
    that.
    """
    counts, at = tokens.numbers(starts)
    is_parsed = (at - starts <= _WORD) & (counts > 0) & (counts < ends - starts)
    counts *= is_parsed
    rounds = int(np.sort(counts)[-_MIN_BATCHES]) if len(counts) >= _MIN_BATCHES else 0
    is_parsed &= counts <= rounds
    counts *= is_parsed
    positions = np.zeros(counts.sum(), np.int64)
    firsts = np.cumsum(counts) - counts
    active = np.flatnonzero(is_parsed)
    at = at[active]
    for step in range(rounds):
        positions[firsts[active] + step] = at
        at = _skip_items(tokens, at)
        goes_on = counts[active] > step + 1
        if not goes_on.all():
            done = active[~goes_on]
            is_parsed[done] = at[~goes_on] == ends[done]
            active, at = active[goes_on], at[goes_on]
    return positions, np.repeat(np.arange(len(counts)), counts), is_parsed


def _skip_items(tokens: _Tokens, at: I64) -> I64:
    at = tokens.skip(at)
    word = tokens.words(at)
    kind, low = word & 0xFF, word >> 8 & 0xFF
    count = np.where(low < 0x80, low, low & 0x7F | (word >> 16 & 0x7F) << 7)
    # The type is a varint too. Two more follow for a compaction, and `count` + 2 for entries.
    after_numbers = tokens.skip(at, np.where(kind == ENTRIES_ITEM, count + 2, 2))
    return np.where(kind == VALUE_ITEM, at + 5 + (word >> 32 & 0x7F), after_numbers)


def _decode_items(tokens: _Tokens, positions: I64) -> tuple[U64, Mask]:
    """Decode the Raft Engine log operations that start at `positions` in `tokens`.

    Return their `ItemRows` columns, and a mask of the operations that this fast path supports.
    """
    columns = np.empty((PLACE + 1, len(positions)), np.int64)
    columns[REGION], at = tokens.numbers(positions)
    word = tokens.words(at)
    is_exact = word & 0x80FFFFFFFF == _PUT_STATE
    columns[KIND], columns[INDEX], columns[COUNT] = STATE, at + 5, word >> 32 & 0x7F
    rest = np.flatnonzero(~is_exact)
    word, count_at = word[rest], at[rest] + 1
    count, index_at = tokens.numbers(count_at)
    index, end = tokens.numbers(index_at)
    is_entries = (word & 0xFF == ENTRIES_ITEM) & (count > 0) & (index_at - count_at <= 2)
    is_exact[rest] = (is_entries | (word & 0xFFFF == _COMPACT)) & (end - index_at <= _WORD)
    columns[KIND][rest] = np.where(is_entries, ENTRIES, COMPACT)
    columns[INDEX][rest], columns[COUNT][rest] = index, count * is_entries
    return columns.view(np.uint64), is_exact & (at - positions <= _WORD)


def _with_strings(columns: U64) -> I64:
    return np.flatnonzero(columns[KIND] >= PUT)


def _gather(data: U8, starts: I64, sizes: I64) -> tuple[U8, I64]:
    """Concatenate byte ranges of `data`; return the bytes, and each range's offset in them."""
    offsets = np.cumsum(sizes) - sizes
    sources = np.repeat(starts - offsets, sizes)
    sources += np.arange(len(sources))
    return data.take(sources), offsets
