"""Builds an SST file from columns of records: blocks, index, properties, footer.

The file is one as RocksDB's SstFileWriter makes it for format version 5 with crc32c, so that
RocksDB 6.29 and up can ingest it: all sequence numbers are 0, and two properties say that a store
may give the file one of its own. `format`, `blocks`, `index` and `properties` show the format.

A block that records were read out of is taken over as it was stored, if all its records come, with
nothing between them, and it is compressed as it would be here (`reuse`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from operator import itemgetter

import numpy as np

from bkctl.codec.crc32c import masked_crc32c
from bkctl.codec.stored_blocks import StoredBlock
from bkctl.codec.strings import I64, ByteStrings
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import TRAILER_SIZE
from bkctl.sst.format.checksums import ChecksumType
from bkctl.sst.format.compression import LZ4, LZ4HC, NONE, SNAPPY, ZSTD
from bkctl.sst.format.compressors import compressor
from bkctl.sst.format.footer import BLOCK_TRAILER_SIZE, BlockHandle, encode_footer, encode_handle
from bkctl.sst.format.properties import EXTERNAL_VERSION, GLOBAL_SEQNO
from bkctl.sst.write.block_encoder import encode_blocks, encode_index
from bkctl.sst.write.block_reuse import BlockRows, from_row, whole_blocks

FORMAT_VERSION = 5
BLOCK_SIZE = 32 << 10  # as TiKV's own
_CHECKSUM = ChecksumType.CRC32C
_EXTERNAL_FILE_VERSION = 2
# Records are laid out in blocks once there are so many bytes of them: 32 blocks and up.
_FLUSH_BYTES = 1 << 20
# So many are told one by one in less time than all at once.
_FEW_BLOCKS = 64
# More stretches of a file than that are put together before they are written.
_FEW_PIECES = 16
_put_u32 = struct.Struct("<I").pack_into
_NAMES = {NONE: "NoCompression", SNAPPY: "Snappy", LZ4: "LZ4", LZ4HC: "LZ4HC", ZSTD: "ZSTD"}
_UNKNOWN_FAMILY = (1 << 31) - 1

_Placed = tuple[int, bytes, StoredBlock]
"""A block: the number of its last record among those at hand, that record's key, and its bytes."""
Piece = bytes | memoryview


class TableBuilder:
    """Takes records in key order and gives the file's bytes, piece by piece."""

    def __init__(self, codec: str, level: int | None, reused_codec: str) -> None:
        """`codec` and `level` are those of `compressor`.

        Blocks that were made with `reused_codec`, by RocksDB's name, are taken over.
        """
        self._written: list[Piece] = []
        self._type, self._compress = compressor(codec, level)
        self._reused_codec = reused_codec
        self._pending: list[BlockRows] = []
        self._pending_bytes = 0
        self.last_key: bytes | None = None
        self._offset = 0
        self._last_keys: list[bytes] = []
        self._sizes: list[int] = []
        self._entries = self._key_bytes = self._value_bytes = 0

    @property
    def plain_bytes(self) -> int:
        """The size of all keys and values so far."""
        return self._key_bytes + self._value_bytes

    def add(self, keys: ByteStrings, values: ByteStrings) -> list[Piece]:
        """Append records; returns what is to be written now.

        Raises CorruptionError, here or later, when keys do not ascend; in a block that is taken
        over, who read it has looked at that.
        """
        if not len(keys):
            return []
        first, last = keys[0], keys[len(keys) - 1]
        if self.last_key is not None and first <= self.last_key:
            raise CorruptionError(f"keys are out of order at {first.hex().upper()}")
        self.last_key = last
        key_bytes, value_bytes = int(keys.lengths.sum()), int(values.lengths.sum())
        self._entries += len(keys)
        self._key_bytes += key_bytes + TRAILER_SIZE * len(keys)
        self._value_bytes += value_bytes
        self._pending.append(BlockRows(keys, values))
        self._pending_bytes += key_bytes + value_bytes
        if self._pending_bytes >= _FLUSH_BYTES:
            self._flush()
        if self._pending:
            # The few that wait would keep all in memory that was read with them.
            rows = self._pending[-1]
            rows.keys, rows.values = _by_themselves(rows.keys), _by_themselves(rows.values)
        return self._taken()

    def finish(self, noted: Mapping[str, bytes]) -> list[Piece]:
        """Return the rest of the file: what is left, and all that stands behind the data.

        `noted` are properties to have beside RocksDB's own.
        """
        self._flush(is_last=True)
        data_size = self._offset
        index = self._add_block(self._index(), self._type)
        index_size = self._offset - data_size
        properties = self._add_block(meta_block(self._properties(data_size, index_size, noted)))
        metaindex = self._add_block(
            meta_block([(b"rocksdb.properties", encode_handle(properties))])
        )
        self._written.append(encode_footer(FORMAT_VERSION, _CHECKSUM, metaindex, index))
        return self._taken()

    def _taken(self) -> list[Piece]:
        written, self._written = self._written, []
        return written

    def _flush(self, *, is_last: bool = False) -> None:
        """Write what is pending, all of it if it `is_last`.

        Otherwise records stay that are the first ones of a block whose others may come.
        """
        pieces = self._pending
        if not pieces:
            return
        whole, stop = whole_blocks(pieces, self._reused_codec)
        self._pending, self._pending_bytes = [], 0
        if is_last:
            stop = sum(map(len, pieces))
        else:
            self._pending = from_row(pieces, stop)
        is_loose = np.ones(stop, np.bool_)
        blocks: list[_Placed] = []
        for first, behind, last_key, block in whole:
            is_loose[first:behind] = False
            blocks.append((behind - 1, last_key, block))
        loose = np.flatnonzero(is_loose)
        if len(loose):
            blocks += self._made(pieces, loose)
            blocks.sort(key=itemgetter(0))
        self._last_keys += [key for _, key, _ in blocks]
        self._sizes += [block.stop - block.start - BLOCK_TRAILER_SIZE for _, _, block in blocks]
        written = _stretches(block for _, _, block in blocks)
        self._offset += sum(map(len, written))
        self._written += written if len(written) <= _FEW_PIECES else [b"".join(written)]

    def _made(self, pieces: Sequence[BlockRows], index: I64) -> Iterator[_Placed]:
        """Blocks of the records at ascending positions, each of records that follow each other."""
        breaks = None
        if len(index) < sum(map(len, pieces)):
            pieces, breaks = _taken(pieces, index), np.flatnonzero(np.diff(index) > 1) + 1
        keys = ByteStrings.joined([piece.keys for piece in pieces])
        values = [piece.values for piece in pieces]
        blocks = encode_blocks(keys, values, BLOCK_SIZE, breaks, spare=BLOCK_TRAILER_SIZE)
        last_rows = index[blocks.last_rows].tolist()
        last_keys = keys.take(blocks.last_rows).tolist()
        stored = self._stored(blocks.data.data, blocks.bounds, self._type)
        return zip(last_rows, last_keys, stored, strict=True)

    def _index(self) -> bytes:
        """The index block of all data blocks, which stand one behind the other."""
        sizes = np.array(self._sizes, np.int64)
        ends = np.cumsum(sizes + BLOCK_TRAILER_SIZE)
        starts = ends - sizes - BLOCK_TRAILER_SIZE
        if len(sizes) > _FEW_BLOCKS:
            return encode_index(ByteStrings.of(self._last_keys), starts, sizes)
        places = map(BlockHandle, starts.tolist(), self._sizes)
        return _block(
            b"".join((b"\0", _uvarint(len(key)), key, encode_handle(place)))
            for key, place in zip(self._last_keys, places, strict=True)
        )

    def _add_block(self, plain: bytes, compression: int = NONE) -> BlockHandle:
        buffer = memoryview(bytearray(BLOCK_TRAILER_SIZE) + plain)
        (block,) = self._stored(buffer, (BLOCK_TRAILER_SIZE, len(buffer)), compression)
        handle = BlockHandle(self._offset, block.stop - BLOCK_TRAILER_SIZE)
        self._offset = handle.end
        self._written.append(block.view)
        return handle

    def _stored(
        self, buffer: memoryview, bounds: Sequence[int], compression: int
    ) -> list[StoredBlock]:
        """The blocks between `bounds` as the file has them: compressed if that saves an eighth.

        They are written over the plain ones, before which there is room for a trailer of each.
        """
        stop, stored = 0, []
        for first, behind in pairwise(bounds):
            start, size, plain = stop, behind - first, buffer[first:behind]
            payload = plain if compression == NONE else self._compress(plain)
            kind = compression if len(payload) < size - size // 8 else NONE
            head = b"" if kind in (NONE, SNAPPY) else _uvarint(size)
            at = start + len(head)
            end = at + (size if kind == NONE else len(payload))
            buffer[start:at] = head
            buffer[at:end] = plain if kind == NONE else payload
            buffer[end] = kind
            _put_u32(buffer, end + 1, masked_crc32c(buffer[start : end + 1]))
            stop = end + BLOCK_TRAILER_SIZE
            stored.append(StoredBlock("", buffer, start, stop))
        return stored

    def _properties(
        self, data_size: int, index_size: int, noted: Mapping[str, bytes]
    ) -> list[tuple[bytes, bytes]]:
        numbers = {
            b"rocksdb.data.size": data_size,
            b"rocksdb.index.size": index_size,
            b"rocksdb.num.data.blocks": len(self._sizes),
            b"rocksdb.num.entries": self._entries,
            b"rocksdb.raw.key.size": self._key_bytes,
            b"rocksdb.raw.value.size": self._value_bytes,
        }
        values = {
            **_FIXED_PROPERTIES,
            b"rocksdb.compression": _NAMES[self._type].encode(),
            **{name: _uvarint(number) for name, number in numbers.items()},
            **{name.encode(): value for name, value in noted.items()},
        }
        return sorted(values.items())


# There are few different numbers: sizes of blocks, lengths of names.
_uvarint = lru_cache(4096)(encode_uvarint)

_FIXED_PROPERTIES = {
    b"rocksdb.block.based.table.index.type": struct.pack("<I", 0),
    b"rocksdb.block.based.table.prefix.filtering": b"0",
    b"rocksdb.block.based.table.whole.key.filtering": b"1",
    b"rocksdb.column.family.id": encode_uvarint(_UNKNOWN_FAMILY),
    b"rocksdb.comparator": b"leveldb.BytewiseComparator",
    b"rocksdb.deleted.keys": encode_uvarint(0),
    b"rocksdb.filter.size": encode_uvarint(0),
    b"rocksdb.fixed.key.length": encode_uvarint(0),
    b"rocksdb.format.version": encode_uvarint(FORMAT_VERSION),
    b"rocksdb.index.key.is.user.key": encode_uvarint(1),
    b"rocksdb.index.value.is.delta.encoded": encode_uvarint(1),
    b"rocksdb.merge.operands": encode_uvarint(0),
    b"rocksdb.merge.operator": b"nullptr",
    b"rocksdb.num.range-deletions": encode_uvarint(0),
    b"rocksdb.prefix.extractor.name": b"nullptr",
    b"rocksdb.property.collectors": b"[]",
    EXTERNAL_VERSION.encode(): struct.pack("<I", _EXTERNAL_FILE_VERSION),
    GLOBAL_SEQNO.encode(): struct.pack("<Q", 0),
}


def _by_themselves(strings: ByteStrings) -> ByteStrings:
    return strings.compact() if len(strings.data) > _FLUSH_BYTES else strings


def _stretches(blocks: Iterable[StoredBlock]) -> list[Piece]:
    """The bytes of blocks; in one piece those that lie one behind the other."""
    pieces: list[Piece] = []
    buffer, start, stop = None, 0, 0
    for block in blocks:
        if block.buffer is not buffer or block.start != stop:
            if buffer is not None:
                pieces.append(buffer[start:stop])
            buffer, start = block.buffer, block.start
        stop = block.stop
    return pieces if buffer is None else [*pieces, buffer[start:stop]]


def _taken(pieces: Iterable[BlockRows], index: I64) -> list[BlockRows]:
    """The records at the given ascending positions among those of all pieces, by pieces."""
    taken, start = [], 0
    for piece in pieces:
        first, stop = np.searchsorted(index, (start, start + len(piece)))
        if first < stop:
            own = index[first:stop] - start
            taken.append(BlockRows(piece.keys.thinned(own), piece.values.take(own)))
        start += len(piece)
    return taken


def meta_block(entries: Iterable[tuple[bytes, bytes]]) -> bytes:
    """A block whose entries are all restart points."""
    return _block(
        b"".join((b"\0", _uvarint(len(key)), _uvarint(len(value)), key, value))
        for key, value in entries
    )


def _block(entries: Iterable[bytes]) -> bytes:
    """A block of entries that are all restart points."""
    pieces = list(entries)
    restarts = [0, *accumulate(map(len, pieces[:-1]))]
    return b"".join(pieces) + struct.pack(f"<{len(restarts) + 1}I", *restarts, len(restarts))
