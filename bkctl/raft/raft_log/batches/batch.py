"""Parses Raft Engine's log batches, the units that are written and synced together.

A file holds a sequence of batches (`log_file`):

    | size << 8 | compression (8, BE) | where the items begin (8, BE) |      from the batch's start
    | the entries' bytes | crc32 (4, LE) |          both absent where items begin right here, at 16
    | count | item | item | … | crc32 (4, LE) |                        the numbers here are varints

The entries' bytes are protobuf Entry messages (bkctl/codec/proto/eraftpb.proto) of all Regions in
the batch. Compression 0 is none; 1 is | uncompressed size (4, LE) | LZ4 block |. Checksums cover
the stored bytes. In version 2 files, the items' checksum is XORed with the file's number, which
invalidates stale data in a recycled file. An item is one of:

    region id | 01 | count | first index | uncompressed end offset of each entry …      entries
    region id | 02 01                                              remove all data of the Region
    region id | 02 02 | index                                      remove entries below the index
    region id | 03 01 | key size | key | value size | value        set a value of the Region
    region id | 03 02 | key size | key                             delete that value

End offsets continue across the items of a batch: each entry starts where the previous one ends.
Source: raft-engine's src/log_batch.rs.
"""

from __future__ import annotations

import struct
import zlib
from array import array
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import accumulate
from typing import NamedTuple

import lz4.block

from bkctl.codec.varint import decode_uvarint, encode_uvarint
from bkctl.errors import CorruptionError
from bkctl.raft.raft_log.files.log_file import LogFile
from bkctl.raft.raft_log.unsupported import MAX_PLAUSIBLE, unknown_number

HEADER = struct.Struct(">QQ")
CHECKSUM_SIZE = 4
NONE, LZ4 = 0, 1

# The item type, which follows the Region ID.
ENTRIES_ITEM, COMMAND_ITEM, VALUE_ITEM = 1, 2, 3
_FIRST, _SECOND = 1, 2
_MAX_INDEX = (1 << 64) - 1
_LZ4_SIZE = 4
_LEAD_SIZE = 8
# The maximum expansion ratio of an LZ4 block.
_LZ4_RATIO = 255
# TiKV ends batches at 1 MiB, but one step of Raft can add several entries with rows of 120 MiB.
_MAX_PLAIN = 1 << 30
_COMPRESS_FROM = 256

ENTRIES, CLEAN, COMPACT, PUT, DELETE = range(5)


class Item(NamedTuple):
    """One operation on a Region, as recorded in a Raft Engine log batch.

    `kind` determines which fields are used, and the others are 0 or empty:

    - ENTRIES adds `entry_count` Raft entries from `log_index` on. `value` has their end offsets.
    - COMPACT drops the Raft entries below `log_index`.
    - CLEAN drops all data of the Region.
    - PUT sets `key` to `value`, and DELETE removes `key`.
    """

    kind: int
    region_id: int
    log_index: int
    entry_count: int
    key: bytes
    value: bytes


# Creates an Item from a tuple in a third of the constructor's time.
_new: Callable[[tuple[int, int, int, int, bytes, bytes]], Item] = partial(tuple.__new__, Item)


class BatchHeader(NamedTuple):
    """The header of a Raft Engine log batch.

    `size` is the batch's size in bytes, and `items_at` is the offset of its items within the batch.
    """

    size: int
    compression: int
    items_at: int


class BatchSpan(NamedTuple):
    """The byte offsets of consecutive Raft entries of one Region in a Raft Engine log batch.

    `first` is the first entry's Raft index. Entry `first + i` starts at `bounds[i]` and ends at
    `bounds[i + 1]`.
    """

    first: int
    bounds: array[int]


def read_header(data: bytes | memoryview) -> BatchHeader:
    """Parse a 16-byte log batch header; raise CorruptionError if it is invalid.

    The compression type may be an unknown one; see `check_compression`.
    """
    if len(data) < HEADER.size:
        raise CorruptionError("the Raft log is corrupt: a batch header is truncated")
    lead, items_at = HEADER.unpack_from(data)
    header = BatchHeader(lead >> 8, lead & 0xFF, items_at)
    stored = items_at - HEADER.size
    if (
        header.compression > MAX_PLAUSIBLE
        or not (stored == 0 or stored > CHECKSUM_SIZE)
        or header.size <= items_at + CHECKSUM_SIZE
    ):
        raise CorruptionError("the Raft log is corrupt: a batch header is invalid")
    return header


def check_compression(header: BatchHeader) -> None:
    """Raise UnsupportedLogError if a batch with valid checksums has an unknown compression type."""
    if header.compression > LZ4:
        raise unknown_number("Raft Engine compression type", header.compression, "none and LZ4")


def is_experimental_batch(file: LogFile, offset: int) -> bool:
    """Return whether a valid batch in the layout of TiKV 5.3 and earlier starts at `offset`.

    That layout is | size << 8 | compression (8, BE) | content | crc32 (4, LE) |, and its size
    excludes the first field.
    """
    size = int.from_bytes(file.read_at(offset, _LEAD_SIZE), "big") >> 8
    if not CHECKSUM_SIZE < size <= min(_MAX_PLAIN, file.size - offset - _LEAD_SIZE):
        return False
    stored = file.read_at(offset + _LEAD_SIZE, size)
    return zlib.crc32(stored[:-CHECKSUM_SIZE]) == int.from_bytes(stored[-CHECKSUM_SIZE:], "little")


def read_items(block: bytes) -> list[Item]:
    """Parse the items (operations on Regions) of a Raft Engine log batch.

    `block` excludes the trailing checksum. Raise CorruptionError if it is malformed, and
    UnsupportedLogError for an item of an unknown type.
    """
    items: list[Item] = []
    try:
        count, pos = decode_uvarint(block, 0)
        # One-byte varints are decoded inline, for speed.
        for _ in range(count):
            region_id, pos = block[pos], pos + 1
            if region_id >= 0x80:
                region_id, pos = _multibyte_varint(block, pos, region_id)
            kind = block[pos]
            if kind == ENTRIES_ITEM:
                item, pos = _entries(block, pos + 1, region_id)
            elif kind == VALUE_ITEM:
                item, pos = _value(block, pos + 1, region_id)
            elif kind == COMMAND_ITEM:
                item, pos = _command(block, pos + 1, region_id)
            else:
                raise unknown_number("Raft Engine item type", kind, "1 to 3")
            items.append(item)
    except IndexError:
        raise CorruptionError("the Raft log batch's items are truncated") from None
    if pos != len(block):
        raise CorruptionError(
            "the Raft log batch's items do not end where its header says, so the batch is corrupt"
        )
    return items


def _entries(block: bytes, pos: int, region_id: int) -> tuple[Item, int]:
    count, pos = block[pos], pos + 1
    if count >= 0x80:
        count, pos = _multibyte_varint(block, pos, count)
    if count == 0:
        return _new((ENTRIES, region_id, 0, 0, b"", b"")), pos
    index, pos = block[pos], pos + 1
    if index >= 0x80:
        index, pos = _multibyte_varint(block, pos, index)
    if index + count > _MAX_INDEX:
        raise CorruptionError(
            "the Raft log batch has an entry whose index is over 64 bits, so the batch is corrupt"
        )
    start = pos
    for _ in range(count):
        while block[pos] >= 0x80:
            pos += 1
        pos += 1
    return _new((ENTRIES, region_id, index, count, b"", block[start:pos])), pos


def _value(block: bytes, pos: int, region_id: int) -> tuple[Item, int]:
    operation, size = block[pos], block[pos + 1]
    if size == 1:  # the common case: the key of the Raft state
        key, pos = block[pos + 2 : pos + 3], pos + 3
    else:
        key, pos = _string(block, pos + 1)
    if operation == _FIRST:
        value, pos = _string(block, pos)
        return _new((PUT, region_id, 0, 0, key, value)), pos
    if operation == _SECOND:
        return _new((DELETE, region_id, 0, 0, key, b"")), pos
    raise unknown_number("Raft Engine operation type", operation, "1 and 2")


def _command(block: bytes, pos: int, region_id: int) -> tuple[Item, int]:
    command, pos = block[pos], pos + 1
    if command == _FIRST:
        return _new((CLEAN, region_id, 0, 0, b"", b"")), pos
    if command == _SECOND:
        index, pos = decode_uvarint(block, pos)
        return _new((COMPACT, region_id, index, 0, b"", b"")), pos
    raise unknown_number("Raft Engine command type", command, "1 and 2")


def _multibyte_varint(block: bytes, pos: int, low: int) -> tuple[int, int]:
    """Finish decoding a varint of several bytes, and return its value and the position after it.

    The caller has already read the first byte, `low`, and `pos` points to the second byte.
    """
    byte = block[pos]
    number = (low & 0x7F) | (byte & 0x7F) << 7
    if byte < 0x80:
        return number, pos + 1
    byte = block[pos + 1]
    if byte < 0x80:
        return number | byte << 14, pos + 2
    return decode_uvarint(block, pos - 1)


def _string(block: bytes, pos: int) -> tuple[bytes, int]:
    size, pos = block[pos], pos + 1
    if size >= 0x80:
        size, pos = _multibyte_varint(block, pos, size)
    end = pos + size
    if end > len(block):
        raise CorruptionError("the Raft log batch's items are truncated")
    return block[pos:end], end


def read_spans(items: Iterable[Item], region_id: int, plain_size: int) -> list[BatchSpan]:
    """Return the byte offsets of a Region's Raft entries in a log batch's uncompressed data.

    `items` are the operations in the batch, and `plain_size` is the size of its uncompressed data.
    Each result covers consecutive entries. If two results hold the same Raft index, the later one
    is valid. Raise CorruptionError if an entry ends before its start or after the end of the data.
    """
    spans: list[BatchSpan] = []
    end = 0
    for item in items:
        if item.kind != ENTRIES or not item.entry_count:
            continue
        if item.region_id != region_id:
            end = _last_number(item.value)
            continue
        bounds, ends, pos = [end], item.value, 0
        while pos < len(ends):
            end, pos = ends[pos], pos + 1
            if end >= 0x80:
                end, pos = _multibyte_varint(ends, pos, end)
            bounds.append(end)
        if sorted(bounds) != bounds or end > plain_size:
            raise CorruptionError(
                f"the Raft log batch is corrupt: the entries of Region {region_id} have invalid "
                f"offsets {bounds[:9]}… in a log batch of {plain_size} bytes"
            )
        spans.append(BatchSpan(item.log_index, array("Q", bounds)))
    return spans


def _last_number(numbers: bytes) -> int:
    """Return the value of the last varint in `numbers`, which holds concatenated varints."""
    start = len(numbers) - 1
    while start and numbers[start - 1] >= 0x80:
        start -= 1
    return decode_uvarint(numbers, start)[0]


def plain_entries(stored: memoryview, header: BatchHeader) -> bytes:
    """Decompress the Raft entry data of a log batch; raise CorruptionError on failure."""
    entries = stored[HEADER.size : max(HEADER.size, header.items_at - CHECKSUM_SIZE)]
    if header.compression == NONE or not entries:
        return bytes(entries)
    size = int.from_bytes(entries[:_LZ4_SIZE], "little")
    if size > min(_MAX_PLAIN, _LZ4_RATIO * len(entries)):
        raise CorruptionError(
            f"the Raft log batch cannot be decompressed: its LZ4 block declares {size} bytes, "
            "more than it can hold"
        )
    try:
        plain: bytes = lz4.block.decompress(entries[_LZ4_SIZE:], uncompressed_size=size)
    except (lz4.block.LZ4BlockError, ValueError) as e:
        raise CorruptionError(
            f"the Raft log batch's LZ4 block cannot be decompressed: {e}"
        ) from None
    if len(plain) != size:
        raise CorruptionError(
            f"the Raft log batch decompresses to the wrong size: its LZ4 block declares {size} "
            f"bytes and holds {len(plain)}"
        )
    return plain


def encode_entries(region_id: int, first: int, entries: Sequence[bytes]) -> bytes:
    """Return a log batch, without a signature, that holds consecutive entries of one Region."""
    stored, compression = b"".join(entries), NONE
    if len(stored) >= _COMPRESS_FROM:
        stored, compression = lz4.block.compress(stored), LZ4
    ends = accumulate(map(len, entries))
    items = b"".join(map(encode_uvarint, (1, region_id, ENTRIES_ITEM, len(entries), first, *ends)))
    stored, items = (
        part and part + zlib.crc32(part).to_bytes(CHECKSUM_SIZE, "little")
        for part in (stored, items)
    )
    items_at = HEADER.size + len(stored)
    return HEADER.pack(items_at + len(items) << 8 | compression, items_at) + stored + items


def check_sums(stored: memoryview, header: BatchHeader, signature: int) -> None:
    """Verify the two CRC-32 checksums of a Raft Engine log batch: of its items, and of its entries.

    `stored` is the entire batch. `signature` is the per-file value that Raft Engine XORs into the
    items' checksum. Raise CorruptionError on a mismatch.
    """
    items_at, items_end = header.items_at, header.size - CHECKSUM_SIZE
    crc = zlib.crc32(stored[items_at:items_end]) ^ signature
    if crc != int.from_bytes(stored[items_end:], "little"):
        raise CorruptionError("the checksum of the Raft log batch's items is wrong")
    entries_end = items_at - CHECKSUM_SIZE
    if entries_end > HEADER.size:
        crc = zlib.crc32(stored[HEADER.size : entries_end])
        if crc != int.from_bytes(stored[entries_end:items_at], "little"):
            raise CorruptionError("the checksum of the Raft log batch's entries is wrong")
