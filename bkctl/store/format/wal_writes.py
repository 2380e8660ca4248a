"""Locate the writes in a chunk of WAL batches, with NumPy.

A write can only be found from the one before it, so many lanes are walked at once, one write per
step. Each batch starts a lane. A bulk load has few batches with thousands of writes, so a long
batch gets further lanes, at offsets that look like the start of one of TiKV's writes:

    batches   |....|..|.........................................|...|
    lanes     |--->|->|------->|-------->|------>|------------->|-->|

Such a guess is proved if the lane before it ends exactly there. Otherwise the batches are walked
again without guesses. `bkctl.store.titan.log_entries` shows the format of the writes.
"""

from __future__ import annotations

import functools

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import U8, ByteStrings, gather
from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError
from bkctl.store.format.record_chunks import Offsets
from bkctl.store.format.wal_chunks import WalChunk
from bkctl.store.format.wal_reader import BATCH_HEADER_SIZE

_WITH_FAMILY, _WITHOUT_FAMILY = (4, 5, 6, 8, 14, 16), (0, 1, 2, 7, 15, 17)
_TWO_STRINGS = (1, 2, 5, 6, 14, 15, 16, 17)
# The most bytes in the length of a key or value.
_LENGTH_SIZE = 4
# A distance that leads beyond any chunk.
_INVALID = 1 << 40
# With fewer lanes than this, a step in Python is faster than one in NumPy.
_FEW_LANES = 24
# In a long batch, a write is sought in a window of this size at the start of each stride.
_STRIDE, _WINDOW = 4096, 384
# A data key is `z`, groups of eight bytes and a marker, and outside the lock CF a timestamp.
_GROUP, _FULL_MARKER, _LEAST_MARKER, _TS_SIZE = 9, 0xFF, 0xF7, 8
_LOCK_FAMILY, _WRITE_FAMILY = 1, 2


class _Tables(Struct, frozen=True):
    """Lookup tables for parsing WAL writes and their length-prefixed strings (keys and values).

    The index is the first two bytes of the write or the string, as a little-endian number.

    - `head_size`: the size of the write's tag and column family ID, or _INVALID.
    - `family`: the column family ID.
    - `has_value`: whether the write has a second string.
    - `string_size`: the size of a string with its length, or 0 if the length takes more bytes.
    """

    head_size: Offsets
    family: Offsets
    has_value: Offsets
    string_size: Offsets


@functools.cache
def _tables() -> _Tables:
    words = np.arange(1 << 16)
    first, second = words & 0xFF, words >> 8
    has_family = np.isin(first, _WITH_FAMILY) & (second < 0x80)
    two_bytes = np.where(second < 0x80, 2 + (first & 0x7F | second << 7), 0)
    return _Tables(
        np.where(has_family, 2, np.where(np.isin(first, _WITHOUT_FAMILY), 1, _INVALID)),
        np.where(has_family, second, 0),
        np.isin(first, _TWO_STRINGS).astype(np.int64),
        np.where(first < 0x80, 1 + first, two_bytes),
    )


def write_families(heads: Offsets) -> Offsets:
    """Return the column family ID of each write, given its first two bytes as a number."""
    return _tables().family.take(heads)


def write_strings(data: bytes, starts: Offsets) -> tuple[ByteStrings, ByteStrings]:
    """Return the keys and the values of the writes at `starts`, which `write_offsets` has found.

    The value of a deletion is empty.
    """
    tables, content = _tables(), np.frombuffer(data, np.uint8)
    heads = words_at(content, starts)
    keys = _strings(content, starts + tables.head_size.take(heads))
    values = _strings(content, keys.starts + keys.lengths, tables.has_value.take(heads))
    return keys, values


def _strings(content: U8, positions: Offsets, exists: Offsets | int = 1) -> ByteStrings:
    """Return the length-prefixed strings at `positions`; one is empty where `exists` is 0."""
    sizes = _string_sizes(content, positions) * exists
    starts, is_longer = positions + exists, np.broadcast_to(exists, len(positions)) > 0
    for offset in range(_LENGTH_SIZE - 1):
        is_longer &= content[offset:].take(positions) >= 0x80
        if not is_longer.any():
            break
        starts += is_longer
    return ByteStrings(content, starts, positions + sizes - starts)


def words_at(content: U8, positions: Offsets) -> Offsets:
    """Return the two bytes at each of `positions` as a little-endian number, or 0 beyond the end.

    This is twice as fast as indexing an unaligned array. `content` must end with `PADDING`.
    """
    words = content[1:].take(positions, mode="clip").astype(np.int64)
    words <<= 8
    words |= content.take(positions, mode="clip")
    return words


def write_offsets(chunk: WalChunk) -> Offsets | None:
    """Return the offset of every write in one or more batches, in ascending order.

    Return None unless each batch consists of as many ordinary writes as its header says.
    """
    bodies, guesses = chunk.starts + BATCH_HEADER_SIZE, _guess_writes(chunk)
    found = None
    if len(guesses):
        starts, ends = (np.sort(np.concatenate((each, guesses))) for each in (bodies, chunk.ends))
        found = _walk_lanes(chunk.data, starts, ends)
    if found is None:
        found = _walk_lanes(chunk.data, bodies, chunk.ends)
    if found is None or not np.array_equal(found.searchsorted(chunk.ends), chunk.counts.cumsum()):
        return None
    return found


def _guess_writes(chunk: WalChunk) -> Offsets:
    """Guess where writes start inside long WAL batches, and return the ascending offsets.

    The guesses let NumPy parse several parts of one batch at once.
    """
    data = np.frombuffer(chunk.data, np.uint8)
    windows = np.arange(int(chunk.starts[0]), int(chunk.ends[-1]) - _STRIDE, _STRIDE)
    batches = chunk.starts.searchsorted(windows, side="right") - 1
    is_inside = windows > chunk.starts[batches] + _STRIDE // 2
    windows = windows[is_inside & (windows + _STRIDE < chunk.ends[batches])]
    seen = gather(data, windows, _WINDOW).ravel()
    hits = np.flatnonzero((seen[:-_GROUP] == ord("z")) & (seen[_GROUP:] == _FULL_MARKER))
    numbers = hits // _WINDOW
    keys = windows[numbers] + hits % _WINDOW
    # Before a key are its length, and either a tag, or a tag and a column family ID.
    tags, kinds, lengths = (data[keys - back].astype(np.int64) for back in (3, 2, 1))
    is_versioned = lengths % _GROUP == 0
    is_default = is_versioned & (kinds <= 1)
    is_write = (tags >> 1 == 2) & (kinds == np.where(is_versioned, _WRITE_FAMILY, _LOCK_FAMILY))
    is_write = (is_write | is_default) & (lengths % _GROUP <= 1) & (lengths > 2 * _GROUP)
    markers = data.take(keys + lengths - 1 - _TS_SIZE * is_versioned, mode="clip")
    index = np.flatnonzero(is_write & (markers >= _LEAST_MARKER) & (markers < _FULL_MARKER))
    index = index[np.diff(numbers[index], prepend=-1) > 0]
    guesses: Offsets = keys[index] - 3 + is_default[index]
    return guesses


def _walk_lanes(data: bytes, starts: Offsets, ends: Offsets) -> Offsets | None:
    """Return the sorted offsets of the WAL writes in the byte ranges `[starts[i], ends[i])`.

    Return None unless each range consists exactly of writes that this fast path supports.
    """
    tables, content = _tables(), np.frombuffer(data, np.uint8)
    found, pos = [], starts
    while True:
        going = (pos < ends).nonzero()[0]
        if len(going) < len(pos):
            if (pos > ends).any():
                return None
            pos, ends = pos.take(going), ends.take(going)
        if len(pos) <= _FEW_LANES:
            break
        found.append(pos)
        heads = words_at(content, pos)
        pos = pos + tables.head_size.take(heads)
        pos += _string_sizes(content, pos)
        pos += _string_sizes(content, pos) * tables.has_value.take(heads)
    rest: list[int] = []
    for start, end in zip(pos.tolist(), ends.tolist(), strict=True):
        if not _walk(data, start, end, rest):
            return None
    # Narrow numbers are sorted twice as fast.
    kind = np.int32 if len(data) < 1 << 31 else np.int64
    offsets = np.concatenate((*found, np.array(rest, np.int64)), dtype=kind)
    offsets.sort()
    return offsets.astype(np.int64)


def _string_sizes(content: U8, positions: Offsets) -> Offsets:
    """Return the size of each length-prefixed key or value at `positions`, including the prefix.

    The size is _INVALID from 256 MiB on.
    """
    sizes = _tables().string_size.take(words_at(content, positions))
    if np.count_nonzero(sizes) < len(sizes):
        long = np.flatnonzero(sizes == 0)
        word = words_at(content, positions[long]) | words_at(content, positions[long] + 2) << 16
        low = word & 0x7F | word >> 1 & 0x7F << 7 | word >> 2 & 0x7F << 14
        four_bytes = np.where(word >> 31, _INVALID, 4 + (low | word >> 3 & 0x7F << 21))
        sizes[long] = np.where(word >> 23 & 1, four_bytes, 3 + low)
    return sizes


def _walk(data: bytes, pos: int, end: int, offsets: list[int]) -> bool:
    """Append the offsets of the writes in `data[pos:end]`; return whether all were parsed."""
    try:
        while pos < end:
            offsets.append(pos)
            tag = data[pos]
            if tag in _WITH_FAMILY and data[pos + 1] < 0x80:
                pos += 1
            elif tag not in _WITHOUT_FAMILY:
                return False
            length, pos = decode_uvarint(data, pos + 1)
            if tag in _TWO_STRINGS:
                length, pos = decode_uvarint(data, pos + length)
            pos += length
    except (IndexError, CorruptionError):
        return False
    return pos == end
