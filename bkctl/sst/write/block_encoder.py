"""Encode a record batch into data blocks, without a Python loop per record.

The position of every entry is computed first. Headers, key suffixes and values are then copied
there, with one indexing operation per length. See `bkctl.sst.format.blocks` for the format.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from bkctl.codec.sorted_strings import common_with_previous
from bkctl.codec.strings import I64, U8, U64, ByteStrings, as_scalars, every, put
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import TRAILER_SIZE
from bkctl.user_data import private_key

RESTART_INTERVAL = 16
# Sequence number 0, type 1 (a value): the trailer of every key in a file written for ingestion.
PLAIN_TRAILER = b"\x01" + bytes(TRAILER_SIZE - 1)
_U32_SIZE = 4
_HEADER_SIZE = 4


class EncodedBlocks(Struct):
    """Uncompressed blocks in one buffer: block `i` is `data[bounds[i] : bounds[i + 1]]`.

    `last_rows[i]` is the index of the last record in block `i`.
    """

    data: U8
    bounds: list[int]
    last_rows: I64


def encode_blocks(
    keys: ByteStrings,
    values: Sequence[ByteStrings],
    block_size: int,
    breaks: I64 | None = None,
    spare: int = 0,
    trailers: U64 | None = None,
) -> EncodedBlocks:
    """Encode one or more records into uncompressed SST data blocks of about `block_size` bytes.

    - `keys`: the records' keys. CorruptionError is raised if they do not ascend.
    - `values`: the records' values, in consecutive batches that are copied directly into place.
    - `breaks`: the ascending record indexes at which a new block must start.
    - `spare`: the number of bytes per block to reserve before the first block.
    - `trailers`: each record's sequence number and type, instead of `PLAIN_TRAILER`.
    """
    count = len(keys)
    value_lengths = np.concatenate([piece.lengths for piece in values])
    shared = _shared(keys)
    # A first estimate, in which restart points are spread over all entries.
    sizes = keys.lengths - shared + value_lengths + (TRAILER_SIZE + _HEADER_SIZE)
    restart_cost = (int(shared.sum()) // count + _U32_SIZE) // RESTART_INTERVAL + 1
    firsts = _first_rows(np.cumsum(sizes + restart_cost), block_size, breaks)
    counts = np.diff(firsts, append=count)
    in_block = np.arange(count) - np.repeat(firsts, counts)
    restarts = np.flatnonzero(in_block & RESTART_INTERVAL - 1 == 0)
    shared[restarts] = 0
    tails = keys.lengths - shared
    numbers = (shared, tails + TRAILER_SIZE, value_lengths)
    sizes = sum(map(_varint_sizes, numbers)) + tails + TRAILER_SIZE + value_lengths
    # A block's entries are followed by its restart points and their count.
    footers = _U32_SIZE * (1 + (counts + RESTART_INTERVAL - 1) // RESTART_INTERVAL)
    block_sizes = np.add.reduceat(sizes, firsts) + footers
    bounds = np.cumsum(np.concatenate(([spare * len(firsts)], block_sizes)))
    extra = np.cumsum(footers) - footers + bounds[0]
    starts = np.cumsum(sizes) - sizes + np.repeat(extra, counts)
    data = np.empty(int(bounds[-1]), np.uint8)
    at = _put_headers(data, starts, *numbers)
    _put_tails(data, at, ByteStrings(keys.data, keys.starts + shared, tails), value_lengths)
    at += tails
    encoded = PLAIN_TRAILER if trailers is None else trailers.astype("<u8").tobytes()
    every(data, TRAILER_SIZE)[at] = np.frombuffer(encoded, f"V{TRAILER_SIZE}")
    at += TRAILER_SIZE
    for piece in values:
        put(data, at[: len(piece)], piece)
        at = at[len(piece) :]
    _put_restarts(data, starts, restarts, firsts, bounds, footers)
    return EncodedBlocks(data, bounds.tolist(), firsts + counts - 1)


def encode_index(keys: ByteStrings, offsets: I64, sizes: I64) -> bytes:
    """Encode an index block from the last key, offset and size of one or more data blocks.

    All entries are restart points, and have no value length field.
    """
    parts = [np.zeros(len(keys), np.int64), keys.lengths, offsets, sizes]
    header, place = (sum(map(_varint_sizes, pair)) for pair in (parts[:2], parts[2:]))
    entry_sizes = header + keys.lengths + place
    ends = np.cumsum(entry_sizes)
    starts = ends - entry_sizes
    total = int(ends[-1])
    data = np.empty(total + _U32_SIZE * (len(keys) + 1), np.uint8)
    at = _put_varints(data, _put_varints(data, starts, parts[0]), parts[1])
    put(data, at, keys)
    _put_varints(data, _put_varints(data, at + keys.lengths, offsets), sizes)
    data[total:].view("<u4")[:] = np.append(starts, len(keys))
    return data.tobytes()


def _put_tails(data: U8, at: I64, tails: ByteStrings, value_lengths: I64) -> None:
    """Write the key suffixes `tails` into the SST block buffer `data`, at the offsets `at`.

    A suffix is the part of a key that remains after prefix compression. For speed, this function
    may overwrite bytes after each suffix, so write the sequence numbers and values afterwards.
    """
    width = int(tails.lengths.max())
    if width and width <= int((tails.lengths + value_lengths).min()) + TRAILER_SIZE:
        # Suffixes near the end of their buffer cannot be read at full width.
        last = len(tails.data) - width
        every(data, width)[at] = every(tails.data, width)[np.minimum(tails.starts, last)]
        others = np.flatnonzero(tails.starts > last)
        at, tails = at[others], tails.take(others)
    if len(tails):
        put(data, at, tails)


def _shared(keys: ByteStrings) -> I64:
    """Return the length of each key's common prefix with the previous key."""
    if keys.common is None:
        keys = keys.slice(0, len(keys))
        keys.common = common_with_previous(keys)
    if not (ascends := keys.ascends()).all():
        key = keys[int(ascends.argmin()) + 1]
        raise CorruptionError(
            "cannot write the SST file: keys are out of order at "
            f"{private_key(key) or 'an empty key'}"
        )
    shared = np.zeros(len(keys), np.int64)
    np.minimum(keys.common[1:], keys.shorter(), out=shared[1:])
    return shared


def _first_rows(ends: I64, block_size: int, breaks: I64 | None) -> I64:
    """Divide records into SST blocks and return the index of each block's first record.

    `ends` holds the cumulative encoded size of the records. A block has as many records as fit in
    `block_size` bytes, and at least one. A new block also starts at each index in `breaks`.
    """
    firsts, row, base = [], 0, 0
    listed = ends.data
    for stop in (*([] if breaks is None else breaks.tolist()), len(listed)):
        while row < stop:
            firsts.append(row)
            row = max(bisect_right(listed, base + block_size, row, stop), row + 1)
            base = listed[row - 1]
    return np.array(firsts)


def _varint_sizes(numbers: I64) -> U8:
    sizes = np.ones(len(numbers), np.uint8)
    top = int(numbers.max())
    for bits in range(7, top.bit_length(), 7):
        sizes += numbers >= 1 << bits
    return sizes


def _put_headers(data: U8, at: I64, shared: I64, unshared: I64, lengths: I64) -> I64:
    """Write the header of each SST block entry into `data` at the offsets `at`.

    A header holds the `shared` and `unshared` key length and the value's length from `lengths`.
    Return the offsets after the headers.
    """
    if max(int(shared.max()), int(unshared.max())) < 1 << 7 and int(lengths.max()) < 1 << 14:
        # Always write four bytes; the extra byte of a three-byte header is overwritten later.
        is_longer = (lengths >= 1 << 7).view(np.uint8)
        headers = np.empty((len(at), _U32_SIZE), np.uint8)
        headers[:, 0], headers[:, 1] = shared, unshared
        headers[:, 2], headers[:, 3] = lengths.astype(np.uint8) | is_longer * 0x80, lengths >> 7
        every(data, _U32_SIZE)[at] = as_scalars(headers, "V")
        return at + (is_longer + 3)
    for number in (shared, unshared, lengths):
        at = _put_varints(data, at, number)
    return at


def _put_varints(data: U8, at: I64, numbers: I64) -> I64:
    """Write `numbers` as varints at the positions `at`, and return their end positions."""
    ends = at + 1
    more = np.flatnonzero(numbers >= 0x80)
    data[at] = numbers & 0x7F
    rest, at = numbers[more], at[more]
    while len(more):
        data[at] |= 0x80
        rest, at = rest >> 7, at + 1
        data[at] = rest & 0x7F
        ends[more] += 1
        longer = rest >= 0x80
        more, rest, at = more[longer], rest[longer], at[longer]
    return ends


def _put_restarts(
    data: U8, starts: I64, restarts: I64, firsts: I64, bounds: I64, footers: I64
) -> None:
    """Write each block's restart points and their count after its entries.

    `starts` has each record's offset in `data`. `restarts` and `firsts` are the indexes of the
    records that are restart points and that start a block. Block `i` ends at `bounds[i + 1]`, and
    its last `footers[i]` bytes are written here.
    """
    block_of = np.searchsorted(firsts, restarts, side="right") - 1
    first_restarts = np.searchsorted(restarts, firsts)
    number = np.arange(len(restarts)) - first_restarts[block_of]
    ends = bounds[1:]
    at = (ends - footers)[block_of] + _U32_SIZE * number
    offsets = starts[restarts] - bounds[:-1][block_of]
    places = every(data, _U32_SIZE)
    places[at] = offsets.astype("<u4").view(f"V{_U32_SIZE}")
    places[ends - _U32_SIZE] = (footers // _U32_SIZE - 1).astype("<u4").view(f"V{_U32_SIZE}")
