"""Decode the index of an SST file, which maps keys to data blocks.

    entry    varint shared, varint unshared, varint value length, key tail, value
    same, values as deltas (format 4 and up, where the properties say so)
             varint shared, varint unshared, key tail, value
    key      a separator: not below any key of its block, below all keys of the next; a user key
             (format 3 and up, where the properties say so) or an internal key
    value    handle; or, as a delta, where `shared` is not 0, the zigzag of the size less the size
             before: the block then starts where the one before ends
             with first keys (index type 3) also varint length, the block's first internal key

In a two-level index (type 2), the top level points to index blocks of the same layout, which point
to the data. Source: RocksDB's table/block_based/index_builder.cc and table/format.cc.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field

from msgspec import Struct

from bkctl.codec.varint import decode_uvarint, decode_zigzag
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import TRAILER_SIZE, entries_end, restart_count
from bkctl.sst.format.footer import BlockHandle, decode_handle

BINARY_SEARCH = 0
HASH_SEARCH = 1
TWO_LEVEL = 2
WITH_FIRST_KEY = 3

# Index entries are decoded one at a time, so this bounds copying, not memory. It is far above the
# shared bytes of a real index: TiKV and bkctl make each entry a restart point.
_MAX_SHARED_BYTES = 1 << 30


class IndexShape(Struct, frozen=True):
    """Describes how the index of an SST file is encoded.

    - `type`: RocksDB's index type, such as binary search or two-level.
    - `user_keys`: whether the index keys are user keys, without sequence numbers.
    - `delta_values`: whether the block locations are delta-encoded.
    """

    type: int
    user_keys: bool
    delta_values: bool


@dataclass(frozen=True, slots=True)
class IndexEntry:
    """The entry in an SST file's index that locates one block.

    - `separator`: a user key that no key in the block exceeds.
    - `handle`: the block's offset and size.
    - `first_key`: the block's first user key, if the index stores that.
    - `trailer`: the separator's `sequence number << 8 | record type`, if the index stores that.
    """

    separator: bytes
    handle: BlockHandle
    first_key: bytes | None = None
    trailer: int | None = field(default=None, compare=False)


def index_entries(
    block: bytes, shape: IndexShape, *, top: bool = False, start: bytes | None = None
) -> Iterator[IndexEntry]:
    """Yield the entries of an index block; `top` marks the upper level of a two-level index.

    With the user key `start`, a binary search skips most entries whose separators are below it.
    Raise CorruptionError if an entry exceeds the block or points before the previous entry's block,
    which rules out cycles.
    """
    end, pos = entries_end(block), 0
    if start and end:

        def restart(number: int) -> int:
            return int.from_bytes(block[end + 4 * number : end + 4 * number + 4], "little")

        def separator(number: int) -> bytes:
            return next(_entries(block, restart(number), end, shape, top=top)).separator

        pos = restart(max(0, bisect_left(range(restart_count(block)), start, key=separator) - 1))
    yield from _entries(block, pos, end, shape, top=top)


def _entries(
    block: bytes, pos: int, end: int, shape: IndexShape, *, top: bool
) -> Iterator[IndexEntry]:
    """Yield the entries from the restart point at the offset `pos` up to the offset `end`."""
    with_first_key = shape.type == WITH_FIRST_KEY and not top
    handle = BlockHandle(0, 0)
    key = b""
    unfolded = lowest = 0
    while pos < end:
        shared, pos = decode_uvarint(block, pos)
        unshared, pos = decode_uvarint(block, pos)
        value_end: int | None = None
        if not shape.delta_values:
            value_size, pos = decode_uvarint(block, pos)
            value_end = pos + unshared + value_size
        value_start = pos + unshared
        unfolded += shared
        if value_start > end or shared > len(key) or unfolded > _MAX_SHARED_BYTES:
            raise CorruptionError(
                "the SST file is corrupt: an index entry's lengths run past its block"
            )
        key = key[:shared] + block[pos:value_start]
        if shape.delta_values and shared:
            growth, pos = decode_zigzag(block, value_start)
            handle = BlockHandle(handle.end, handle.size + growth)
        else:
            handle, pos = decode_handle(block, value_start)
        first_key = None
        if with_first_key:
            first_key, pos = _first_key(block, pos, end)
        if pos > end or (value_end is not None and pos != value_end):
            raise CorruptionError(
                "the SST file is corrupt: an index entry's value has the wrong length"
            )
        if handle.size < 0 or handle.offset < lowest:
            raise CorruptionError(
                "the SST file is corrupt: an index entry points to a block before the previous "
                "entry's block"
            )
        lowest = handle.end
        if shape.user_keys:
            yield IndexEntry(key, handle, first_key)
        else:
            trailer = int.from_bytes(key[-TRAILER_SIZE:], "little")
            yield IndexEntry(_user_key(key), handle, first_key, trailer)


def _first_key(block: bytes, pos: int, end: int) -> tuple[bytes, int]:
    size, pos = decode_uvarint(block, pos)
    if pos + size > end:
        raise CorruptionError(
            "the SST file is corrupt: an index entry's first key runs past its block"
        )
    return _user_key(block[pos : pos + size]), pos + size


def _user_key(internal_key: bytes) -> bytes:
    if len(internal_key) < TRAILER_SIZE:
        raise CorruptionError(
            "the SST file is corrupt: a key in the index is too short for its sequence number"
        )
    return internal_key[:-TRAILER_SIZE]
