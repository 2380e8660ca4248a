"""Build an SST file from record batches: data blocks, index, properties and footer.

The output matches RocksDB's SstFileWriter for format version 4 with CRC-32C, so RocksDB 6.4 and
later can ingest it: all sequence numbers are 0, and two properties allow a global sequence number
to be assigned. `bkctl.sst.format` documents the file format.

A source block is not encoded again if all its records are written consecutively (`block_reuse`),
and not compressed again if it also has the output codec.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from operator import itemgetter

import numpy as np

from bkctl.codec.crc32c import masked_crc32c
from bkctl.codec.stored_blocks import DECOMPRESSED, StoredBlock
from bkctl.codec.strings import I64, U64, ByteStrings
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import BkctlError, CorruptionError
from bkctl.sst.format.blocks import MAX_BLOCK_ENTRIES, MAX_SHARED_BYTES, TRAILER_SIZE
from bkctl.sst.format.checksums import ChecksumType
from bkctl.sst.format.compression import LZ4, LZ4HC, NONE, SNAPPY, ZSTD, compressor
from bkctl.sst.format.footer import (
    BLOCK_TRAILER_SIZE,
    MAX_BLOCK_SIZE,
    BlockHandle,
    encode_footer,
    encode_handle,
)
from bkctl.sst.format.properties import EXTERNAL_VERSION, GLOBAL_SEQNO
from bkctl.sst.write.block_encoder import encode_blocks, encode_index
from bkctl.sst.write.block_reuse import BlockRows, find_reusable_blocks, from_row
from bkctl.user_data import private_key

# The newest format that TiKV up to 6.2 reads. Format 5 changes only filters, which are not written.
FORMAT_VERSION = 4
BLOCK_SIZE = 32 << 10  # as TiKV's own
_CHECKSUM = ChecksumType.CRC32C
_EXTERNAL_FILE_VERSION = 2
# Pending records are encoded once they reach this size, which is at least 32 blocks.
_FLUSH_BYTES = 1 << 20
# Up to this many index entries, sequential encoding is faster than vectorized encoding.
_FEW_BLOCKS = 64
# More output chunks than this are joined before they are written.
_FEW_PIECES = 16
_put_u32 = struct.Struct("<I").pack_into
_NAMES = {NONE: "NoCompression", SNAPPY: "Snappy", LZ4: "LZ4", LZ4HC: "LZ4HC", ZSTD: "ZSTD"}
_UNKNOWN_FAMILY = (1 << 31) - 1
_TYPE_MASK = np.uint64(0xFF)

_Placed = tuple[int, bytes, StoredBlock]
"""A block: the index of its last record among the pending ones, that key, and the block's bytes."""
Piece = bytes | memoryview


class TableBuilder:
    """Accepts records in key order and returns the bytes of an SST file in chunks."""

    def __init__(
        self, codec: str, level: int | None, reused_codec: str, trailers: U64 | None = None
    ) -> None:
        """Start building an SST file whose blocks are compressed with `codec` at `level`.

        A `level` of None selects the fastest level. Input blocks that are already compressed with
        `reused_codec` (RocksDB's name for the codec) are copied unchanged.

        With `trailers`, the file is like one that RocksDB has flushed, and cannot be ingested. They
        are the sequence number and type of each record that will be added. No block may be reused.
        """
        self._trailers, self._encoded = trailers, 0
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
        """The uncompressed size of all keys and values added so far."""
        return self._key_bytes + self._value_bytes

    def add(self, keys: ByteStrings, values: ByteStrings) -> list[Piece]:
        """Append records and return the chunks of the file that are ready to be written.

        Raise CorruptionError, now or in a later call, if the keys do not ascend. The order within a
        reused block is not checked again, as the reader has checked it.
        """
        if not len(keys):
            return []
        first, last = keys[0], keys[len(keys) - 1]
        if self.last_key is not None and first <= self.last_key:
            raise CorruptionError(
                f"cannot write the SST file: keys are out of order at {private_key(first)}"
            )
        self.last_key = last
        key_bytes, value_bytes = int(keys.lengths.sum()), int(values.lengths.sum())
        self._entries += len(keys)
        self._key_bytes += key_bytes + TRAILER_SIZE * len(keys)
        self._value_bytes += value_bytes
        self._pending.append(BlockRows(keys, values))
        self._pending_bytes += key_bytes + value_bytes
        # Reused blocks gain nothing from waiting. Only the first and the last can be incomplete.
        has_blocks = values.blocks is not None and len(values.blocks.blocks) > 2
        if has_blocks or self._pending_bytes >= _FLUSH_BYTES:
            self._flush()
        if self._pending:
            # Copy the few pending records, so that they do not keep their large read buffer alive.
            rows = self._pending[-1]
            rows.keys, rows.values = _detached(rows.keys), _detached(rows.values)
        return self._taken()

    def finish(self, noted: Mapping[str, bytes]) -> list[Piece]:
        """Return the rest of the file: the remaining data blocks, the metadata and the footer.

        `noted` are table properties to add to RocksDB's own.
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
        """Encode the buffered records into data blocks.

        If the last records are the start of a source block that could be copied unchanged, they
        stay buffered until the rest arrives. With `is_last`, all records are encoded.
        """
        pieces = self._pending
        if not pieces:
            return
        reusable, stop = find_reusable_blocks(pieces, self._reused_codec)
        self._pending, self._pending_bytes = [], 0
        if is_last:
            stop = sum(map(len, pieces))
        else:
            self._pending = from_row(pieces, stop)
        # A store can have any block size, but a copied block must be within the readers' limits.
        longest = max(int(each.keys.lengths.max(initial=0)) for each in pieces) + TRAILER_SIZE
        most = min(MAX_BLOCK_ENTRIES, MAX_SHARED_BYTES // longest)
        is_loose = np.ones(stop, np.bool_)
        blocks: list[_Placed] = []
        for first, end, last_key, block in reusable:
            if end - first <= most:
                is_loose[first:end] = False
                blocks.append((end - 1, last_key, block))
        blocks = self._compressed(blocks)
        loose = np.flatnonzero(is_loose)
        if len(loose):
            blocks += self._encode_new_blocks(pieces, loose)
            blocks.sort(key=itemgetter(0))
        self._last_keys += [key for _, key, _ in blocks]
        self._sizes += [block.stop - block.start - BLOCK_TRAILER_SIZE for _, _, block in blocks]
        written = _contiguous_chunks(block for _, _, block in blocks)
        self._offset += sum(map(len, written))
        self._written += written if len(written) <= _FEW_PIECES else [b"".join(written)]

    def _compressed(self, blocks: list[_Placed]) -> list[_Placed]:
        """Return the SST `blocks` reused from source files, compressing any decompressed ones."""
        plain = [block.view for _, _, block in blocks if block.codec == DECOMPRESSED]
        if not plain:
            return blocks
        buffer = np.empty(sum(map(len, plain)) + BLOCK_TRAILER_SIZE * len(plain), np.uint8)
        stored = iter(self._stored(plain, buffer.data, self._type))
        return [
            (row, key, next(stored) if block.codec == DECOMPRESSED else block)
            for row, key, block in blocks
        ]

    def _encode_new_blocks(self, pieces: Sequence[BlockRows], index: I64) -> Iterator[_Placed]:
        """Encode and compress the records at the ascending positions `index` into new data blocks.

        A new block starts wherever the positions are not consecutive.
        """
        breaks = None
        if len(index) < sum(map(len, pieces)):
            pieces, breaks = _taken(pieces, index), np.flatnonzero(np.diff(index) > 1) + 1
        keys = ByteStrings.joined([piece.keys for piece in pieces])
        values = [piece.values for piece in pieces]
        first, self._encoded = self._encoded, self._encoded + len(keys)
        trailers = None if self._trailers is None else self._trailers[first : self._encoded]
        blocks = encode_blocks(keys, values, BLOCK_SIZE, breaks, BLOCK_TRAILER_SIZE, trailers)
        last_rows = index[blocks.last_rows].tolist()
        last_keys = keys.take(blocks.last_rows).tolist()
        # Compress in place: the spare bytes keep the output from overtaking the input.
        buffer = blocks.data.data
        plain = (buffer[start:stop] for start, stop in pairwise(blocks.bounds))
        stored = self._stored(plain, buffer, self._type)
        return zip(last_rows, last_keys, stored, strict=True)

    def _index(self) -> bytes:
        """Encode the index block for all data blocks, which are contiguous in the file."""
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
        buffer = memoryview(bytearray(len(plain) + BLOCK_TRAILER_SIZE))
        (block,) = self._stored([memoryview(plain)], buffer, compression)
        handle = BlockHandle(self._offset, block.stop - BLOCK_TRAILER_SIZE)
        self._offset = handle.end
        self._written.append(block.view)
        return handle

    def _stored(
        self, blocks: Iterable[memoryview], buffer: memoryview, compression: int
    ) -> list[StoredBlock]:
        """Compress SST `blocks` into `buffer`, add their trailers, and return them.

        `compression` is RocksDB's compression type. A block stays uncompressed unless compression
        saves an eighth of its size. `buffer` needs room for the uncompressed blocks with trailers.
        """
        stop, stored = 0, []
        for plain in blocks:
            start, size = stop, len(plain)
            if size > MAX_BLOCK_SIZE:
                raise BkctlError(
                    f"cannot write the SST file: a value or the file's index has {size:,} bytes, "
                    f"and the limit is {MAX_BLOCK_SIZE:,}. For an index, lower --sst-max-size"
                )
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
        if self._trailers is not None:
            numbers[b"rocksdb.deleted.keys"] = int((self._trailers & _TYPE_MASK == 0).sum())
        values = {
            **_FIXED_PROPERTIES,
            **(_INGESTION_PROPERTIES if self._trailers is None else {}),
            b"rocksdb.compression": _NAMES[self._type].encode(),
            **{name: _uvarint(number) for name, number in numbers.items()},
            **{name.encode(): value for name, value in noted.items()},
        }
        return sorted(values.items())


# Cached because few distinct numbers occur: block sizes and name lengths.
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
}
_INGESTION_PROPERTIES = {
    EXTERNAL_VERSION.encode(): struct.pack("<I", _EXTERNAL_FILE_VERSION),
    GLOBAL_SEQNO.encode(): struct.pack("<Q", 0),
}


def _detached(strings: ByteStrings) -> ByteStrings:
    return strings.compact() if len(strings.data) > _FLUSH_BYTES else strings


def _contiguous_chunks(blocks: Iterable[StoredBlock]) -> list[Piece]:
    """Return the bytes of `blocks`, joining those that are adjacent in the same buffer."""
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
    """Return the records at the ascending positions `index` in the concatenation of `pieces`."""
    taken, start = [], 0
    for piece in pieces:
        first, stop = np.searchsorted(index, (start, start + len(piece)))
        if first < stop:
            own = index[first:stop] - start
            taken.append(BlockRows(piece.keys.thinned(own), piece.values.take(own)))
        start += len(piece)
    return taken


def meta_block(entries: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode (name, value) pairs as a metadata block in which every entry is a restart point."""
    return _block(
        b"".join((b"\0", _uvarint(len(key)), _uvarint(len(value)), key, value))
        for key, value in entries
    )


def _block(entries: Iterable[bytes]) -> bytes:
    """Join encoded entries into a block in which every entry is a restart point."""
    pieces = list(entries)
    restarts = [0, *accumulate(map(len, pieces[:-1]))]
    return b"".join(pieces) + struct.pack(f"<{len(restarts) + 1}I", *restarts, len(restarts))
