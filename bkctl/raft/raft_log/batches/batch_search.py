"""Searches for a valid log batch after an invalid one, which indicates corruption, not a crash.

A batch may start at any byte. Eight bytes of a header are zero or nearly so (see `batch`; sizes are
far below 2^32), so there are few candidates, and fewer that have plausible items. The items'
checksum decides. It is accepted with or without the file's signature, because the file header that
specifies the signature may itself be corrupt.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator

import numpy as np

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError
from bkctl.raft.raft_log.batches.batch import (
    CHECKSUM_SIZE,
    COMMAND_ITEM,
    ENTRIES_ITEM,
    HEADER,
    LZ4,
    VALUE_ITEM,
)
from bkctl.raft.raft_log.files.log_file import LogFile

_CHUNK = 4 << 20
_STREAM = 1 << 20
_MASK = 0xFFFFFFFF
# How many items are inspected before computing the checksum, and how many bytes are read at a time.
_SAMPLED_ITEMS = 64
_WINDOW = 1024
# The bytes needed to identify an item, and the size of the smallest item.
_ITEM_BEGIN = 64
_MIN_ITEM = 3
_MAX_VARINT = 10
_SMALL_ITEMS = 64 << 10
# The work charged for inspecting one candidate, in bytes.
_CANDIDATE_COST = 64
# A work limit against crafted files; real files stay far below it.
_SPARE_WORK = 64 << 20
_WORK_PER_BYTE = 4


def find_batch(file: LogFile, start: int) -> int | None:
    """Search a Raft Engine file for the first valid log batch at or after the offset `start`.

    Return the batch's offset, or None if there is none. If too many offsets look like the start of
    a batch to check them all, assume that a batch exists.
    """
    signatures = (0, file.id.number & _MASK)
    work = _SPARE_WORK + _WORK_PER_BYTE * (file.size - start)
    offset = start
    while offset + HEADER.size <= file.size:
        chunk = file.read_at(offset, _CHUNK + HEADER.size)
        candidates = _candidate_headers(chunk, file.size - offset)
        for place, size, items_at in _without_stale(candidates, chunk, signatures):
            pos = offset + place
            items_size = size - items_at - CHECKSUM_SIZE
            work -= _CANDIDATE_COST
            if not _has_plausible_items(file, pos + items_at, items_size):
                continue
            work -= items_size
            if work < 0 or checksum(file, pos + items_at, pos + size) in signatures:
                return pos
        offset += _CHUNK + 1
    return None


def _without_stale(
    candidates: list[tuple[int, int, int]], chunk: bytes, signatures: tuple[int, int]
) -> Iterator[tuple[int, int, int]]:
    """Filter possible Raft Engine batch headers, dropping stale data of a recycled file.

    Each candidate is (offset in `chunk`, batch size, offset of the batch's items). `signatures` are
    the accepted values that Raft Engine XORs into checksums: 0 and this file's own.

    A candidate is dropped if its items are small enough to check here and have a wrong checksum. If
    that checksum has an older file's signature, candidates that start inside the same header are
    dropped too, because they only look like headers of very large batches.
    """
    work, stale_header_end = len(chunk), 0
    for place, size, items_at in candidates:
        end = place + size - CHECKSUM_SIZE
        if place < stale_header_end:
            continue
        if place + size <= len(chunk) and size - items_at <= min(work, _SMALL_ITEMS):
            work -= size - items_at
            stored = int.from_bytes(chunk[end : place + size], "little")
            signature = zlib.crc32(chunk[place + items_at : end]) ^ stored
            if signature not in signatures:
                if signature < signatures[1]:
                    stale_header_end = place + HEADER.size
                continue
        yield place, size, items_at


def _has_plausible_items(file: LogFile, start: int, size: int) -> bool:
    """Return whether the `size` bytes at `start` look like the items of a Raft Engine log batch.

    Only the first few items are inspected.
    """
    window = file.read_at(start, min(_WINDOW, size))
    base = last_end = 0
    try:
        count, pos = _varint(window, 0)
        if not 0 < count * _MIN_ITEM < size:
            return False
        for _ in range(min(count, _SAMPLED_ITEMS)):
            if pos - base > len(window) - _ITEM_BEGIN:
                window, base = file.read_at(start + pos, min(_WINDOW, size - pos)), pos
            item_end, last_end = _skip_item(window, pos - base, last_end)
            pos = base + item_end
            if pos > size:
                return False
    except _NoItemError:
        return False
    except (CorruptionError, IndexError):
        # The item is larger than the window, or is truncated by the declared end.
        return base + len(window) < size
    return count > _SAMPLED_ITEMS or pos == size


class _NoItemError(Exception):
    """Raised if the bytes being probed are not a valid item of a Raft Engine log batch."""


def _skip_item(data: bytes, pos: int, last_end: int) -> tuple[int, int]:
    """Skip one item (an operation on a Region) of a Raft Engine log batch, checking its structure.

    The item is at offset `pos` of `data`. `last_end` is the end offset of the last Raft entry seen
    in the batch, which must not decrease. Return the position after the item, and the updated
    `last_end`. Raise _NoItemError if the bytes are not an item.
    """
    _, pos = _varint(data, pos)
    kind, operation = data[pos], data[pos + 1]
    if kind == ENTRIES_ITEM:
        number, pos = _varint(data, pos + 1)
        if number:
            _, pos = _varint(data, pos)
        for _ in range(number):
            end, pos = _varint(data, pos)
            if end < last_end:
                raise _NoItemError
            last_end = end
        return pos, last_end
    if kind not in (COMMAND_ITEM, VALUE_ITEM) or operation not in (1, 2):
        raise _NoItemError
    pos += 2
    # A key and a value, or a key; or an index, or nothing.
    strings = 3 - operation if kind == VALUE_ITEM else 0
    for _ in range(strings):
        length, pos = _varint(data, pos)
        pos += length
    if kind == COMMAND_ITEM and operation == 2:
        _, pos = _varint(data, pos)
    return pos, last_end


def _varint(data: bytes, pos: int) -> tuple[int, int]:
    """Decode the varint at `pos`, and return its value and the position after it.

    Raise _NoItemError if the varint is malformed, and CorruptionError if it is truncated.
    """
    try:
        return decode_uvarint(data, pos)
    except CorruptionError:
        if pos + _MAX_VARINT <= len(data):
            raise _NoItemError from None
        raise


def checksum(file: LogFile, start: int, end: int) -> int:
    """Check the bytes `[start, end)` of a Raft Engine file against the CRC-32 that they end with.

    Return the computed checksum XORed with the stored one. For intact data, the result is 0, or the
    per-file value (signature) that Raft Engine XORs into some checksums.
    """
    crc = 0
    stored_at = end - CHECKSUM_SIZE
    while start < stored_at:
        part = file.read_at(start, min(_STREAM, stored_at - start))
        if not part:
            return -1
        crc = zlib.crc32(part, crc)
        start += len(part)
    return crc ^ int.from_bytes(file.read_at(stored_at, CHECKSUM_SIZE), "little")


def _candidate_headers(chunk: bytes, left: int) -> list[tuple[int, int, int]]:
    """Find the positions in a chunk of a Raft Engine file that look like the header of a log batch.

    Return, for each, the offset in `chunk`, the batch's size, and the offset of its items. `left`
    is the number of bytes from the start of `chunk` to the end of the file.
    """
    data = np.frombuffer(chunk, np.uint8)
    count = len(data) - HEADER.size + 1
    if count <= 0:
        return []
    zeros = data[:count] | data[1 : count + 1] | data[2 : count + 2]
    for place in range(8, 12):
        zeros |= data[place : count + place]
    places = np.flatnonzero((zeros == 0) & (data[7 : count + 7] <= LZ4))
    sizes = _number(data, places + 3)
    items_at = _number(data, places + 12)
    fits = (items_at >= HEADER.size) & (sizes > items_at + CHECKSUM_SIZE) & (places + sizes <= left)
    return list(
        zip(places[fits].tolist(), sizes[fits].tolist(), items_at[fits].tolist(), strict=True)
    )


def _number(data: np.ndarray, places: np.ndarray) -> np.ndarray:
    """Return the four-byte big-endian integers at the offsets `places`."""
    number = np.zeros(len(places), np.int64)
    for step in range(4):
        number = number << 8 | data[places + step]
    return number
