"""What is left of a damaged SST file: which of its blocks can be read, and a way past the others.

A reader stops at a damaged block. So each such block is written over with one that is whole, of the
same size, and holds a single deletion, of a key that the damaged block could have held:

    varint 0, varint key length, varint value length | key, 8 zeros | value: zeros
    | restart offset 0 (4) | restart count 1 (4) | compression type 0 (1) | checksum (4)

All else stays where it is, so the file keeps its size, its index and its checksums. What the block
held is lost; who reads such a file must know which keys that can be, and trust it for none of them.

A filter that is damaged costs nothing. Zeros stand for it, which RocksDB takes for a filter of no
probes: each key may be there.

Source: RocksDB `table/block_based/filter_policy.cc`, `GetBuiltinFilterBitsReader`.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from operator import attrgetter

from msgspec import Struct

from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError, StorageError
from bkctl.sst.check.validation import sound_index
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
# A filter of so few bytes is one of no keys: it lets none through.
_EMPTY_FILTER = 5


class LostBlock(Struct, frozen=True):
    """A block that cannot be read: its keys lie in `[lower, upper]`, user keys; `what` says why."""

    handle: BlockHandle
    lower: bytes
    upper: bytes
    what: str


class CorruptBlocks(Struct, frozen=True):
    """What of a file cannot be read: data blocks, in key order, and filters."""

    blocks: tuple[LostBlock, ...]
    filters: tuple[BlockHandle, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.blocks or self.filters)


def find_damage(reader: SstSource, name: str, smallest_key: bytes) -> CorruptBlocks:
    """Read all of a store's file, whose first user key is `smallest_key`.

    Raises CorruptionError or StorageError where what describes the data is damaged: then the whole
    file is lost.
    """
    sst = SstReader(reader, name, ingested=True)
    filters = list[BlockHandle]()
    lost = list[LostBlock]()
    before, group = smallest_key, list[IndexEntry]()
    for entry in sound_index(sst, filters):
        group.append(entry)
        if len(group) == _BLOCKS_AT_A_TIME:
            lost += _lost_in(sst, group, before)
            before, group = entry.separator, []
    lost += _lost_in(sst, group, before)
    return CorruptBlocks(tuple(lost), tuple(filters))


def _lost_in(sst: SstReader, group: list[IndexEntry], before: bytes) -> Iterator[LostBlock]:
    """The lost ones of some blocks; `before` is what no key of the first of them is below."""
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
    """Makes what stands for the lost blocks of one file."""

    def __init__(self, reader: SstSource, name: str) -> None:
        """Raises CorruptionError, StorageError."""
        self._reader, self._name = reader, name
        self._footer = SstReader(reader, name, ingested=True).footer

    def filler(self, lost: LostBlock) -> bytes:
        """A block with its trailer; CorruptionError where none fits."""
        # Its one record must come behind all of the block before, and not behind the separator.
        key, handle = lost.lower + b"\0", lost.handle
        content = _one_deletion(key, handle.size) if key < lost.upper else b""
        if not content:
            raise CorruptionError(f"{lost.what}; and no other block can stand for it")
        return self._with_trailer(content, handle)

    def pieces(self, damage: CorruptBlocks) -> Iterator[bytes]:
        """The whole file with what is damaged written over; that is not read.

        Raises CorruptionError where other bytes cannot be read, and as `filler`.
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
        """A filter that lets every key through, with its trailer."""
        if handle.size <= _EMPTY_FILTER:
            raise CorruptionError(f"{self._name}: the filter at {handle.offset} is damaged")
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
                raise CorruptionError(f"{self._name}: ends at {at}, before its size")
            yield piece
            at += len(piece)


def _one_deletion(key: bytes, size: int) -> bytes:
    """A plain block of `size` bytes: a deletion, with a value that fills it; empty if none fits."""
    head = b"\0" + encode_uvarint(len(key) + TRAILER_SIZE)
    room = size - len(head) - len(key) - TRAILER_SIZE - len(_RESTARTS)
    for width in range(1, 6):
        if room < width:
            break
        length = encode_uvarint(room - width)
        if len(length) < width:
            # One byte more than it needs, as no other fits.
            length = length[:-1] + bytes([length[-1] | 0x80, 0])
        if len(length) == width:
            return head + length + key + bytes(TRAILER_SIZE + room - width) + _RESTARTS
    return b""
