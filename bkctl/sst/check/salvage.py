"""Find the corrupt blocks of an SST file, and produce a copy that readers can get through.

A reader stops at a corrupt block. Each such block is therefore replaced by a valid block of the
same size that holds a single deletion, of a key that the corrupt block could have held:

    varint 0, varint key length, varint value length | key, 8 zeros | value: zeros
    | restart offset 0 (4) | restart count 1 (4) | compression type 0 (1) | checksum (4)

Nothing else moves, so the file keeps its size, index and checksums. The block's records are lost,
and the caller must not trust the file for any key in that block's range.

A corrupt filter loses no data. It is replaced by zeros, which RocksDB reads as a filter with no
probes that matches every key.

Source: RocksDB `table/block_based/filter_policy.cc`, `GetBuiltinFilterBitsReader`.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from operator import attrgetter

from msgspec import Struct

from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError, StorageError
from bkctl.sst.check.validation import validated_index
from bkctl.sst.format.blocks import TRAILER_SIZE
from bkctl.sst.format.checksums import context_modifier, stored_checksum
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.format.footer import BlockHandle
from bkctl.sst.format.index import IndexEntry
from bkctl.sst.read.reader import SstReader

_PLAIN_BYTES = 4 << 20
_PIECE = 1 << 20
_BLOCKS_AT_A_TIME = 256
_RESTARTS = bytes(4) + (1).to_bytes(4, "little")
_NONE = b"\0"
# RocksDB treats a filter this short as empty: it matches no key.
_EMPTY_FILTER = 5


class LostBlock(Struct, frozen=True):
    """An SST data block that cannot be read.

    - `handle`: the block's offset and size in the file.
    - `lower`, `upper`: inclusive bounds of the user keys that the block may have held.
    - `what`: the error message.
    """

    handle: BlockHandle
    lower: bytes
    upper: bytes
    what: str


class CorruptBlocks(Struct, frozen=True):
    """The unreadable data blocks (in key order) and filter blocks of an SST file."""

    blocks: tuple[LostBlock, ...]
    filters: tuple[BlockHandle, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.blocks or self.filters)


def find_damage(reader: SstSource, name: str, smallest_key: bytes) -> CorruptBlocks:
    """Read an entire SST file, whose first user key is `smallest_key`; return its corrupt blocks.

    Raise CorruptionError or StorageError if the footer, index or other metadata is unreadable, in
    which case the entire file is lost.
    """
    sst = SstReader(reader, name, ingested=True)
    filters = list[BlockHandle]()
    lost = list[LostBlock]()
    before, group = smallest_key, list[IndexEntry]()
    for entry in validated_index(sst, filters):
        group.append(entry)
        if len(group) == _BLOCKS_AT_A_TIME:
            lost += _lost_in(sst, group, before)
            before, group = entry.separator, []
    lost += _lost_in(sst, group, before)
    return CorruptBlocks(tuple(lost), tuple(filters))


def _lost_in(sst: SstReader, group: list[IndexEntry], before: bytes) -> Iterator[LostBlock]:
    """Yield a LostBlock for each unreadable data block among the index entries `group`.

    `before` is a key that is not greater than any key in the group's first block.
    """
    first = 0
    try:
        while first < len(group):
            handles = [entry.handle for entry in group[first:]]
            first += len(sst.read_blocks(handles, _PLAIN_BYTES))
    except (CorruptionError, StorageError):
        sst.forget()
    else:
        return
    for entry in group:
        try:
            sst.read_block(entry.handle)
        except (CorruptionError, StorageError) as e:
            yield LostBlock(entry.handle, before, entry.separator, str(e))
        before = entry.separator


class Patch:
    """Builds a copy of an SST file in which valid placeholder blocks replace the corrupt ones."""

    def __init__(self, reader: SstSource, name: str) -> None:
        """Read the file's footer; raise CorruptionError or StorageError on failure."""
        self._reader, self._name = reader, name
        self._footer = SstReader(reader, name, ingested=True).footer

    def filler(self, lost: LostBlock) -> bytes:
        """Return a valid placeholder block, including its trailer, to replace a corrupt data block.

        Raise CorruptionError if no placeholder fits the block's size and key range.
        """
        # Its single key must sort after the previous block and not after this block's separator.
        key, handle = lost.lower + b"\0", lost.handle
        content = _one_deletion(key, handle.size) if key < lost.upper else b""
        if not content:
            raise CorruptionError(
                f"{lost.what}; the block cannot be skipped because no placeholder block fits in "
                "its place, so the entire SST file is treated as lost"
            )
        return self._with_trailer(content, handle)

    def pieces(self, damage: CorruptBlocks) -> Iterator[bytes]:
        """Yield the bytes of the repaired SST file, with placeholders for the blocks in `damage`.

        The corrupt blocks themselves are not read. Raise CorruptionError if other bytes cannot be
        read or a placeholder does not fit.
        """
        fillers = {block.handle: partial(self.filler, block) for block in damage.blocks}
        fillers |= {handle: partial(self._open_filter, handle) for handle in damage.filters}
        at = 0
        for handle in sorted(fillers, key=attrgetter("offset")):
            yield from self._bytes(at, handle.offset)
            yield fillers[handle]()
            at = handle.end
        yield from self._bytes(at, self._reader.size)

    def _open_filter(self, handle: BlockHandle) -> bytes:
        """Build a replacement for a corrupt SST filter block, including the block's trailer.

        The new filter matches every key. Raise CorruptionError if the block is too small to hold
        it.
        """
        if handle.size <= _EMPTY_FILTER:
            raise CorruptionError(
                f"{self._name}: the filter block at offset {handle.offset} is corrupt and too "
                "small to be replaced"
            )
        return self._with_trailer(bytes(handle.size), handle)

    def _with_trailer(self, content: bytes, handle: BlockHandle) -> bytes:
        content += _NONE
        checksum = stored_checksum(self._footer.checksum_type, content)
        checksum += context_modifier(self._footer.base_context, handle.offset)
        return content + (checksum & 0xFFFFFFFF).to_bytes(4, "little")

    def _bytes(self, at: int, end: int) -> Iterator[bytes]:
        while at < end:
            try:
                piece = self._reader.read_at(at, min(_PIECE, end - at))
            except StorageError as e:
                raise CorruptionError(str(e)) from None
            if not piece:
                raise CorruptionError(
                    f"{self._name}: the SST file is truncated: it ends at offset {at}, before "
                    "its expected size"
                )
            yield piece
            at += len(piece)


def _one_deletion(key: bytes, size: int) -> bytes:
    """Build an uncompressed data block of exactly `size` bytes that holds a deletion of `key`.

    Return b"" if `size` is too small.
    """
    head = b"\0" + encode_uvarint(len(key) + TRAILER_SIZE)
    room = size - len(head) - len(key) - TRAILER_SIZE - len(_RESTARTS)
    for width in range(1, 6):
        if room < width:
            break
        length = encode_uvarint(room - width)
        if len(length) < width:
            # Pad the varint by one byte, as no minimal encoding gives the exact size.
            length = length[:-1] + bytes([length[-1] | 0x80, 0])
        if len(length) == width:
            return head + length + key + bytes(TRAILER_SIZE + room - width) + _RESTARTS
    return b""
