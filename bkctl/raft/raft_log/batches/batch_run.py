"""Verifies thousands of consecutive log batches at once (see `batch` for their format).

Most batches are under 100 bytes, so one checksum call for each would cost more than reading the
file. Data followed by its CRC is a multiple of the CRC's polynomial, once the CRC's initial value,
its final XOR and the file's signature are removed. So is any sequence of such parts and zeros. One
CRC over a copy without those constants and without the headers therefore verifies all batches.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from typing import NamedTuple

import numpy as np
from fastcrc.crc32 import iso_hdlc

from bkctl.codec.strings import I64
from bkctl.raft.raft_log.batches.batch import CHECKSUM_SIZE, HEADER, LZ4

_ONES = 0xFFFFFFFF
_MIN_SIZE = HEADER.size + CHECKSUM_SIZE + 1
# The lower half of a batch's size. The upper half is checked later, for all batches together.
_read_size = struct.Struct(">3xI").unpack_from


class BatchRun(NamedTuple):
    """The offsets in a buffer at which each log batch starts, has its items, and ends."""

    starts: I64
    items_at: I64
    ends: I64


def valid_batches(data: bytes, signature: int) -> BatchRun:
    """Return the offsets of the valid Raft Engine log batches at the start of `data`.

    `signature` is the per-file value that Raft Engine XORs into the checksums.

    The result ends before the first batch that is incomplete, invalid or of an unknown compression.
    """
    run = _plausible_batches(data)
    count = len(run.starts)
    if count == 0:
        return run
    prepared = _without_constants(data, run, signature)

    def is_invalid(last: int) -> bool:
        return iso_hdlc(prepared[: run.ends[last]]) != _ONES

    if is_invalid(count - 1):
        count = bisect_left(range(count - 1), True, key=is_invalid)
    return BatchRun(*(column[:count] for column in run))


def _plausible_batches(data: bytes) -> BatchRun:
    """Find consecutive log batches in `data` by their headers, without verifying checksums."""
    offsets, pos, last = [0], 0, len(data) - _MIN_SIZE
    add = offsets.append
    while pos <= last:
        (size,) = _read_size(data, pos)
        if size < _MIN_SIZE:
            break
        pos += size
        add(pos)
    bounds = np.array(offsets, np.int64)
    starts, ends = bounds[:-1], bounds[1:]
    numbers = _at_every_byte(data, ">i8")
    lead, items_at = numbers[starts], numbers[starts + 8]
    is_valid = (
        (lead >> 8 == ends - starts)
        & (lead & 0xFF <= LZ4)
        & ((items_at == HEADER.size) | (items_at > HEADER.size + CHECKSUM_SIZE))
        & (items_at < ends - starts - CHECKSUM_SIZE)
        & (ends <= len(data))
    )
    count = len(starts) if is_valid.all() else int(is_valid.argmin())
    return BatchRun(starts[:count], starts[:count] + items_at[:count], ends[:count])


def _without_constants(data: bytes, run: BatchRun, signature: int) -> memoryview:
    """Return a copy of the log batches, adjusted so that one CRC-32 pass verifies them all.

    The running CRC-32 of the copy is all ones at the end of each valid batch.
    """
    copy = bytearray(memoryview(data)[: run.ends[-1]])
    _at_every_byte(copy, f"V{HEADER.size}")[run.starts] = bytes(HEADER.size)
    words = _at_every_byte(copy, "<u4")
    has_entries = np.flatnonzero(run.items_at > run.starts + HEADER.size)
    words[run.starts[has_entries] + HEADER.size] ^= _ONES
    words[run.items_at[has_entries] - CHECKSUM_SIZE] ^= _ONES
    words[run.items_at] ^= _ONES
    words[run.ends - CHECKSUM_SIZE] ^= _ONES ^ signature
    words[0] = _ONES  # cancels the initial value of the one CRC that is computed
    return memoryview(copy)


def _at_every_byte(data: bytes | bytearray, kind: str) -> np.ndarray:
    """Return a view of `data` whose element `i` starts at byte `i`."""
    count = max(0, len(data) - np.dtype(kind).itemsize + 1)
    view: np.ndarray = np.ndarray((count,), kind, data, strides=(1,))
    return view
