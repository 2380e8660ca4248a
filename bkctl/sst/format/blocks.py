"""Decode the records of an uncompressed SST block, one at a time.

    block    entry ... | restart offset (4, LE) ... | [hash buckets, their count (2, LE)]
             | restart count (4, LE; its top bit says that hash buckets are there)
    entry    varint shared, varint unshared, varint value length, key tail, value
    key      the first `shared` bytes of the key before, then the tail; `shared` is 0 at a restart
    data key user key, then 8 bytes LE: sequence number << 8 | kind

Metadata blocks have the same layout, with names as keys; see `index` for index blocks. Source:
RocksDB's table/block_based/block.cc, data_block_footer.cc and db/dbformat.h.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from operator import lt

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError

KIND_VALUE = 1
TRAILER_SIZE = 8

# A block of a few megabytes can expand to gigabytes of keys with shared prefixes, or to millions of
# empty records. These limits bound the expansion of one block, and grow for a large one.
MAX_BLOCK_ENTRIES = 1 << 16
MAX_SHARED_BYTES = 16 << 20
_RESTARTS_AT_A_TIME = 4096
# TiKV stores every 16th key in full, and its `block-size` is at most 32 MiB.
_RESTART_INTERVAL = 16
_LARGEST_BLOCK = 32 << 20
_SMALLEST_ENTRY = 10
_MAX_KEY_BYTES = 256 << 20

KIND_NAMES: dict[int, str] = {
    0x00: "a deletion",
    0x02: "a merge operand",
    0x07: "a single deletion",
    0x0F: "a range deletion",
    0x11: "a reference into a blob file",
    0x14: "a deletion with a timestamp",
    0x16: "a wide-column entity",
    0x18: "a value with a preferred sequence number",
}

# The trailer of every record in a file written for ingestion: sequence number 0, type 1.
_PLAIN_TRAILER = b"\x01" + bytes(7)
_HASH_INDEX_BIT = 1 << 31
# Larger blocks have no hash index, and RocksDB reads all 32 bits as the count.
_MAX_HASH_INDEXED = 1 << 16


def entries_end(block: bytes) -> int:
    """Return the offset at which the entries of an SST block end.

    The list of restart points that follows the entries is validated too.
    """
    size = len(block)
    if size < 8:
        raise CorruptionError(
            f"the file is corrupt: a block of {size} bytes is too short to be a valid SST block"
        )
    end = size - 4
    count = int.from_bytes(block[end:], "little")
    if count & _HASH_INDEX_BIT and size <= _MAX_HASH_INDEXED:
        count &= ~_HASH_INDEX_BIT
        end -= 2 + int.from_bytes(block[end - 2 : end], "little")
    end -= 4 * count
    if end < 0 or count == 0:
        raise CorruptionError(
            f"the SST file is corrupt: {count} restart points do not fit in a block of {size} bytes"
        )
    _check_restarts(block, end, count)
    return end


def restart_count(block: bytes) -> int:
    """Return the number of restart points in an SST block that `entries_end` has accepted."""
    return int.from_bytes(block[-4:], "little") & ~_HASH_INDEX_BIT


def _check_restarts(block: bytes, end: int, count: int) -> None:
    """Raise CorruptionError unless the restart points of an SST block are valid.

    The `count` restart points are stored at offset `end`, after the entries. They must ascend from
    0 and point to entries that store their key in full.
    """
    if end == 0:
        if count != 1 or block[0:4] != bytes(4):
            raise CorruptionError(
                "the SST file is corrupt: a block without entries has restart points"
            )
        return
    last = -1
    # Process in chunks, because a large block may consist entirely of restart points.
    for first in range(0, count, _RESTARTS_AT_A_TIME):
        size = min(_RESTARTS_AT_A_TIME, count - first)
        restarts = struct.unpack_from(f"<{size}I", block, end + 4 * first)
        if (
            restarts[0] <= last
            or (first == 0 and restarts[0] != 0)
            or restarts[-1] >= end
            or not all(map(lt, restarts, restarts[1:]))
            or any(map(block.__getitem__, restarts))
        ):
            raise CorruptionError(
                "the SST file is corrupt: the block's restart points do not match its entries"
            )
        last = restarts[-1]


def meta_entries(block: bytes) -> Iterator[tuple[bytes, int, int]]:
    """Yield (name, value start, value end) for each entry of a metaindex or properties block.

    Raise CorruptionError if an entry exceeds the block, or the names are unsorted or too many.
    """
    end = entries_end(block)
    pos = unfolded = entries = 0
    name = b""
    while pos < end:
        shared, unshared, value_size, pos = _entry_header(block, pos)
        value_start = pos + unshared
        value_end = value_start + value_size
        if value_end > end or shared > len(name):
            raise CorruptionError(
                "the SST file is corrupt: a metadata entry's lengths run past its block"
            )
        before, name = name, name[:shared] + block[pos:value_start]
        if entries and name <= before:
            raise CorruptionError(
                f"the SST file is corrupt: the metadata entry name {name!r:.80} is out of order"
            )
        unfolded += shared
        entries += 1
        if unfolded > MAX_SHARED_BYTES or entries > MAX_BLOCK_ENTRIES:
            raise CorruptionError(
                "the SST file is corrupt: the metadata block has too many or too long entry names"
            )
        yield name, value_start, value_end
        pos = value_end


def most_key_bytes(size: int) -> int:
    """Return how far the keys in `size` bytes of data blocks may expand if they are intact."""
    return min(_RESTART_INTERVAL * size, _MAX_KEY_BYTES)


def data_entries(
    block: bytes, trailers: list[int] | None = None
) -> tuple[list[bytes], list[bytes]]:
    """Decode an SST data block and return its user keys and its values, in order.

    By default, a record that is not a value (such as a deletion) raises CorruptionError. If the
    list `trailers` is given, all record types are accepted, and each record's `sequence number << 8
    | kind` is appended to it. Invalid lengths and too many records always raise CorruptionError.
    """
    end = entries_end(block)
    # This is the hot loop: names are local, the common header (three one-byte numbers, or a longer
    # value length) is parsed inline, and the trailer is split off while the key is assembled.
    # `usual` is the trailer that needs no handling; it is empty if the caller wants all trailers.
    usual = _PLAIN_TRAILER if trailers is None else b""
    keys: list[bytes] = []
    values: list[bytes] = []
    add_key = keys.append
    add_value = values.append
    key = trailer = b""
    pos = 0
    shared_left = max(MAX_SHARED_BYTES, most_key_bytes(end))
    restarts = (len(block) - end) // 4 - 1
    possible = min(_RESTART_INTERVAL * restarts, min(end, _LARGEST_BLOCK) // _SMALLEST_ENTRY)
    most = max(MAX_BLOCK_ENTRIES, possible)
    for _ in range(most):
        if pos >= end:
            break
        shared = block[pos]
        unshared = block[pos + 1]
        value_size = block[pos + 2]
        if shared | unshared < 128 and (value_size < 128 or block[pos + 3] < 128):
            if value_size < 128:
                pos += 3
            else:
                value_size += (block[pos + 3] - 1) << 7
                pos += 4
        else:
            shared, unshared, value_size, pos = _entry_header(block, pos)
            shared_left -= shared
        tail_end = pos + unshared
        value_end = tail_end + value_size
        if value_end > end or shared_left < 0:
            raise CorruptionError("the SST file is corrupt: an entry's lengths run past its block")
        if unshared >= 8 and shared <= len(key):
            key = key[:shared] + block[pos : tail_end - 8]
            trailer = block[tail_end - 8 : tail_end]
        else:
            key, trailer = _unusual_key(key + trailer, shared, block[pos:tail_end])
        if trailer != usual:
            _take_trailer(trailer, trailers)
        add_key(key)
        add_value(block[tail_end:value_end])
        pos = value_end
    if pos < end:
        raise CorruptionError(
            f"the SST file is corrupt: a data block has more than {most} records, too many "
            "for its size and its restart points"
        )
    return keys, values


def _entry_header(block: bytes, pos: int) -> tuple[int, int, int, int]:
    """Parse the header of the SST block entry at `pos`.

    Return the number of key bytes shared with the previous key, the number of remaining key bytes,
    the value's length, and the position after the header.
    """
    usual = block[pos : pos + 3]
    if len(usual) == 3 and max(usual) < 0x80:
        return usual[0], usual[1], usual[2], pos + 3
    shared, pos = decode_uvarint(block, pos)
    unshared, pos = decode_uvarint(block, pos)
    value_size, pos = decode_uvarint(block, pos)
    return shared, unshared, value_size, pos


def _unusual_key(before: bytes, shared: int, tail: bytes) -> tuple[bytes, bytes]:
    """Rebuild a prefix-compressed key; return its user key and its 8-byte sequence number and type.

    The full key is the first `shared` bytes of the previous key `before`, followed by `tail`.
    """
    if shared > len(before):
        raise CorruptionError(
            "the SST file is corrupt: a block entry shares more bytes than the previous key has"
        )
    internal_key = before[:shared] + tail
    if len(internal_key) < TRAILER_SIZE:
        raise CorruptionError(
            "the SST file is corrupt: a record's key is too short for its sequence number"
        )
    return internal_key[:-TRAILER_SIZE], internal_key[-TRAILER_SIZE:]


def _take_trailer(trailer: bytes, trailers: list[int] | None) -> None:
    if trailers is not None:
        trailers.append(int.from_bytes(trailer, "little"))
    elif trailer[0] != KIND_VALUE:
        raise CorruptionError(
            f"the SST file is not a valid backup file: a record is {kind_name(trailer[0])}, "
            "not a value"
        )


def kind_name(kind: int) -> str:
    """Return a description of a RocksDB record type, for messages."""
    return KIND_NAMES.get(kind, f"of the unknown kind {kind:#04x}")
