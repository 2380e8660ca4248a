"""Read an SST file block by block in pure Python, independently of RocksDB.

Every length is checked against the file size and the limits, and every block against its checksum.
All corruption raises a CorruptionError that names the file and the block's offset.
`bkctl.sst.format` documents the file format.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property

from bkctl.codec.crc32c import stored_crc32c
from bkctl.codec.stored_blocks import StoredBlock
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import data_entries, meta_entries
from bkctl.sst.format.checksums import (
    ChecksumType,
    checksum_function,
    context_modifier,
    stored_checksum,
)
from bkctl.sst.format.compression import Decompressor
from bkctl.sst.format.corruption import located
from bkctl.sst.format.file_reader import CachedReader, FileReader, SstSource
from bkctl.sst.format.footer import (
    BLOCK_TRAILER_SIZE,
    FOOTER_SIZE,
    MAX_BLOCK_SIZE,
    BlockHandle,
    Footer,
    decode_handle,
    parse_footer,
)
from bkctl.sst.format.index import TWO_LEVEL, WITH_FIRST_KEY, IndexEntry, IndexShape, index_entries
from bkctl.sst.format.properties import TableProperties, parse_properties, without_global_seqno
from bkctl.sst.read.batch_decoder import index_columns, user_keys
from bkctl.sst.read.compressed_blocks import PackedBlocks
from bkctl.sst.read.uncompressed_blocks import PlainBlocks

__all__ = ["FileReader", "SstReader", "SstSource", "TableProperties"]

PROPERTIES = "rocksdb.properties"
INDEX = "rocksdb.index"
RANGE_DELETIONS = "rocksdb.range_del"
DICTIONARY = "rocksdb.compression_dict"
# Up to this size (about twenty entries), sequential decoding is faster than vectorized decoding.
_SMALL_INDEX = 1 << 10
# From this format on, compressed blocks declare their uncompressed size in a uniform way.
_SIZED_FORMAT = 2
# Reading through a gap of this size is cheaper than a separate read.
_NEAR = 32 << 10
_u32_at = struct.Struct("<I").unpack_from


class SstReader:
    """Reads the blocks and records of one SST file without RocksDB; not thread-safe.

    `reader` supplies the file's bytes and must be closed by the caller. `name` is the file's name
    in error messages. Opening reads the last 64 KiB, which usually contain all metadata.
    """

    def __init__(self, reader: SstSource, name: str, *, ingested: bool = False) -> None:
        """Open an SST file by reading its footer; raise CorruptionError if the file is invalid.

        Set `ingested` for a file that RocksDB may have ingested. Ingestion can change the file's
        global sequence number without updating the checksum, and that mismatch is then accepted.
        """
        self.name = name
        self._ingested = ingested
        size = reader.size
        tail_size = min(size, FOOTER_SIZE)
        with located(name, size - tail_size):
            self._bytes = CachedReader(reader)
            self.footer: Footer = parse_footer(self._bytes.read(size - tail_size, tail_size), size)
        self._meta_codec = Decompressor(self.footer.format_version)

    @cached_property
    def meta_blocks(self) -> Mapping[str, BlockHandle]:
        """The location of each metadata block (properties, filters, etc.), by block name."""
        with located(self.name, self.footer.metaindex.offset):
            block = self._plain_meta(self.footer.metaindex)
            return {
                name.decode("utf-8", "backslashreplace"): decode_handle(block[start:end], 0)[0]
                for name, start, end in meta_entries(block)
            }

    @cached_property
    def properties(self) -> TableProperties:
        """The file's table properties, usually parsed from the cached end of the file."""
        handle = self._required(PROPERTIES)
        with located(self.name, handle.offset):
            block = self._plain_meta(handle, changed=self._ingested)
            return parse_properties(block)

    @property
    def index_handle(self) -> BlockHandle:
        """The location of the SST file's index block, or of the top level of a two-level index."""
        return self.footer.index or self._required(INDEX)

    def index_partitions(self, shape: IndexShape) -> Iterator[BlockHandle]:
        """Yield the locations of the index blocks that point directly to data blocks.

        A one-level index has one such block. In a two-level index, they form the lower level.
        """
        for entry in self.index_tops(shape):
            yield entry.handle

    def index_tops(self, shape: IndexShape) -> Iterator[IndexEntry]:
        """Yield the location and separator key of each index block that points to data blocks.

        A one-level index has one such block, and its separator is empty.
        """
        return self._partitions(shape, self.index_handle)

    def partition_entries(
        self, handle: BlockHandle, shape: IndexShape, start: bytes | None = None
    ) -> Iterator[IndexEntry]:
        """Yield the entries of the SST index block at `handle`, whose encoding is `shape`.

        The entries of blocks that end before the key `start` may be left out.
        """
        with located(self.name, handle.offset):
            for entry in index_entries(self._plain_meta(handle), shape, start=start):
                self.footer.check_handle(entry.handle)
                yield entry

    def partition_columns(
        self, handle: BlockHandle, shape: IndexShape
    ) -> tuple[list[bytes], Sequence[int], Sequence[int]]:
        """Return the index key, file offset and size of each data block that an index block lists.

        `handle` locates the index block, and `shape` describes its encoding.
        """
        with located(self.name, handle.offset):
            block = self._plain_meta(handle)
            columns = None
            if shape.type != WITH_FIRST_KEY and len(block) > _SMALL_INDEX:
                columns = index_columns(block, delta_values=shape.delta_values)
        if columns is None:
            entries = list(self.partition_entries(handle, shape))
            return (
                [entry.separator for entry in entries],
                [entry.handle.offset for entry in entries],
                [entry.handle.size for entry in entries],
            )
        keys, offsets, sizes = columns
        with located(self.name, handle.offset):
            self.footer.check_handle(BlockHandle(int(offsets[-1]), int(sizes[-1])))
            if not shape.user_keys:
                keys = user_keys(keys)
        return keys.tolist(), offsets.tolist(), sizes.tolist()

    def filter_partitions(self, handle: BlockHandle, shape: IndexShape) -> Iterator[BlockHandle]:
        """Yield the location of each partition of a partitioned Bloom filter.

        `handle` locates the filter's own index block, and `shape` describes that block's encoding.
        """
        two_level = IndexShape(TWO_LEVEL, shape.user_keys, shape.delta_values)
        for entry in self._partitions(two_level, handle):
            yield entry.handle

    def blocks(self, start: bytes | None = None, end: bytes | None = None) -> Iterator[BlockHandle]:
        """Yield the handles of the data blocks, from the one for `start` to the one for `end`."""
        for entry in self._data_index(start):
            yield entry.handle
            if end is not None and entry.separator >= end:
                return

    def extent(self, lower: bytes, upper: bytes, margin: int = 0) -> tuple[int, int]:
        """Return the byte range of the data blocks for `[lower, upper)`, as a hint for downloads.

        It has `margin` more blocks on each side. It is empty if the index is corrupt, which the
        read itself then reports.
        """
        try:
            separators, offsets, sizes = self.block_index()
        except CorruptionError:
            return 0, 0
        first = max(0, bisect_left(separators, lower) - margin)
        last = min(bisect_left(separators, upper) + margin, len(offsets) - 1)
        if first > last:
            return 0, 0
        return offsets[first], offsets[last] + sizes[last] + BLOCK_TRAILER_SIZE

    def block_index(self) -> tuple[list[bytes], array[int], array[int]]:
        """Return the index key, file offset and size of every data block, as three arrays."""
        separators: list[bytes] = []
        offsets, sizes = array("Q"), array("Q")
        shape = self.properties.index
        for partition in self.index_partitions(shape):
            more = self.partition_columns(partition, shape)
            separators += more[0]
            offsets.extend(more[1])
            sizes.extend(more[2])
        return separators, offsets, sizes

    def read_block(self, handle: BlockHandle) -> bytes:
        """Read a data block, verify its checksum, and return it decompressed."""
        with located(self.name, handle.offset):
            return self._plain_data(handle)

    def read_blocks(self, handles: Sequence[BlockHandle], plain_bytes: int) -> PlainBlocks:
        """Read, verify and decompress the data blocks at the locations `handles`.

        Stop early once the blocks total about `plain_bytes` uncompressed bytes.
        """
        return self.fetch_blocks(handles, plain_bytes).plain()

    def fetch_blocks(
        self,
        handles: Sequence[BlockHandle],
        plain_bytes: int,
        *,
        for_reuse: bool = False,
        ratio: float = 1.0,
    ) -> PackedBlocks:
        """Read the data blocks at `handles` and verify their checksums, without decompressing them.

        `handles` must be in file order. Nearby reads are combined. Reading stops, after at least
        one block, once the uncompressed size, or the stored size times the expected compression
        `ratio`, reaches `plain_bytes`. With `for_reuse`, blocks are tagged with their codec if
        another file can include them unchanged.
        """
        stored = self._checked(
            handles, int(plain_bytes / ratio), self._common_codec if for_reuse else ""
        )
        try:
            bodies, sizes = self._data_codec.bodies(stored, plain_bytes, MAX_BLOCK_SIZE)
        except CorruptionError:
            for handle in handles[: len(stored)]:
                self.read_block(handle)  # raises with the block's offset
            raise
        del stored[len(sizes) :]
        return PackedBlocks(self.name, handles, stored, self._data_codec, bodies, sizes)

    def _checked(self, handles: Sequence[BlockHandle], most: int, codec: str) -> list[StoredBlock]:
        """Read the SST blocks `handles` in order, up to about `most` bytes, and verify checksums.

        Return the blocks still compressed, with their `codec` field set to the argument `codec`. If
        that is not empty, they are ready to be copied into another SST file: their checksums are
        converted to CRC-32C if necessary.
        """
        footer, checked = self.footer, []
        checksum, base = checksum_function(footer.checksum_type), footer.base_context
        converts = bool(codec) and (footer.checksum_type is not ChecksumType.CRC32C or base != 0)
        for near in _read_together(handles, most):
            read_at, read_to = near[0].offset, near[-1].end
            is_usual = read_to <= min(footer.offset, read_at + MAX_BLOCK_SIZE)
            if is_usual:
                with located(self.name, read_at):
                    read = memoryview(self._bytes.read(read_at, read_to - read_at))
            for handle in near:
                start = handle.offset - read_at
                end = start + handle.size + 1
                if is_usual:
                    content = read[start:end]
                    found = self._checksum(content, handle.offset) if base else checksum(content)
                if not is_usual or found != _u32_at(read, end)[0]:
                    # This raises the error that describes the corruption.
                    with located(self.name, handle.offset):
                        content = self._stored(handle, min(read_to, footer.offset))
                elif not converts:
                    checked.append(StoredBlock(codec, read, start, end + 4))
                    continue
                with_crc = memoryview(b"".join((content, stored_crc32c(content))))
                checked.append(StoredBlock(codec, with_crc, 0, len(with_crc)))
        return checked

    def forget(self) -> None:
        """Drop the readahead buffer, so that the next read goes to the file."""
        self._bytes.forget()

    def forget_tail(self) -> None:
        """Drop the file's last 64 KiB, which were cached when it was opened."""
        self._bytes.forget_tail()

    def check_block(self, handle: BlockHandle) -> None:
        """Verify the checksum of a block of any type, without decoding it."""
        with located(self.name, handle.offset):
            self._stored(handle)

    def read_entries(
        self, handle: BlockHandle, trailers: list[int] | None = None, *, ahead: bool = True
    ) -> tuple[list[bytes], list[bytes]]:
        """Read one data block and return its user keys and its values.

        If `trailers` is given, each record's `sequence number << 8 | kind` is appended to it.
        Without `trailers`, a record that is not a value raises CorruptionError. With `ahead`, the
        following blocks are prefetched.
        """
        with located(self.name, handle.offset):
            return data_entries(self._plain_data(handle, ahead=ahead), trailers)

    def entries(
        self, start: bytes | None = None, *, ahead: bool = True
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield (user key, value) in key order, starting at the first key at or after `start`.

        Blocks before `start` are not read. `ahead` prefetches blocks, which helps longer scans.
        Raise CorruptionError for a record that is not a value.
        """
        self.check_values_only()
        for entry in self._data_index(start):
            keys, values = self.read_entries(entry.handle, ahead=ahead)
            first = 0 if start is None else bisect_left(keys, start)
            if first:
                yield from zip(keys[first:], values[first:], strict=True)
            else:
                yield from zip(keys, values, strict=True)
                start = None

    def check_values_only(self) -> None:
        """Raise CorruptionError if the file holds range deletions or keys not in byte order."""
        deletions = self.meta_blocks.get(RANGE_DELETIONS)
        if deletions is not None:
            with located(self.name, deletions.offset):
                raise CorruptionError(
                    "the file holds range deletions, which a backup's SST files must not have"
                )
        if not self.properties.is_bytewise:
            with located(self.name, self._required(PROPERTIES).offset):
                raise CorruptionError(
                    f"the keys are sorted with the comparator {self.properties.comparator}, but "
                    "bkctl supports only bytewise order"
                )

    def _data_index(self, start: bytes | None = None) -> Iterator[IndexEntry]:
        """Yield the index entry of each data block that does not end before the key `start`."""
        shape = self.properties.index
        lowest = 0
        for partition in self._partitions(shape, self.index_handle):
            if start is not None and partition.separator < start and shape.type == TWO_LEVEL:
                continue
            for entry in self.partition_entries(partition.handle, shape, start):
                if entry.handle.offset < lowest:
                    with located(self.name, partition.handle.offset):
                        raise CorruptionError(
                            "the file is corrupt: the SST index points to the same blocks twice"
                        )
                lowest = entry.handle.end
                if start is None or entry.separator >= start:
                    yield entry

    def _partitions(self, shape: IndexShape, handle: BlockHandle) -> Iterator[IndexEntry]:
        if shape.type != TWO_LEVEL:
            yield IndexEntry(b"", handle)
            return
        with located(self.name, handle.offset):
            for entry in index_entries(self._plain_meta(handle), shape, top=True):
                self.footer.check_handle(entry.handle)
                yield entry

    def _required(self, block_name: str) -> BlockHandle:
        handle = self.meta_blocks.get(block_name)
        if handle is None:
            with located(self.name, self.footer.metaindex.offset):
                raise CorruptionError(
                    f"the file is corrupt: the SST file's metaindex does not name {block_name}, a "
                    "required block"
                )
        return handle

    @cached_property
    def _data_codec(self) -> Decompressor:
        """The decompressor for data blocks, the only blocks that may use the file's dictionary."""
        try:
            handle = self.meta_blocks.get(DICTIONARY)
        except CorruptionError:
            # Most records are still readable if the metaindex is corrupt; only blocks compressed
            # with a dictionary fail, with their own error.
            handle = None
        if handle is None:
            return self._meta_codec
        with located(self.name, handle.offset):
            return Decompressor(self.footer.format_version, self._plain_meta(handle))

    @cached_property
    def _common_codec(self) -> str:
        """The name of this file's compression codec, or "" if other files cannot reuse its blocks.

        Blocks cannot be reused if they need a compression dictionary or have an old SST format.
        """
        if self.footer.format_version < _SIZED_FORMAT or DICTIONARY in self.meta_blocks:
            return ""
        return self.properties.compression_name

    def _plain_data(self, handle: BlockHandle, *, ahead: bool = False) -> bytes:
        content = self._stored(handle, self.footer.offset if ahead else 0)
        return self._data_codec.decompress(content[-1], content[:-1], MAX_BLOCK_SIZE)

    def _plain_meta(self, handle: BlockHandle, *, changed: bool = False) -> bytes:
        """Read the SST metadata block at `handle`, verify its checksum, and return it decompressed.

        Pass `changed=True` for the properties block of an ingested file. RocksDB may have
        overwritten the global sequence number there without updating the checksum, and that
        mismatch is then accepted.
        """
        content = self._stored(handle, changed=changed)
        return self._meta_codec.decompress(content[-1], content[:-1], MAX_BLOCK_SIZE)

    def _stored(
        self, handle: BlockHandle, ahead_to: int = 0, *, changed: bool = False
    ) -> memoryview:
        """Read a block, verify its checksum, and return its payload and compression type byte."""
        footer = self.footer
        footer.check_handle(handle)
        if handle.size > MAX_BLOCK_SIZE:
            raise CorruptionError(
                f"the SST file is corrupt or unsupported: a block of {handle.size} bytes is over "
                f"the limit of {MAX_BLOCK_SIZE} bytes"
            )
        raw = self._bytes.read(handle.offset, handle.size + BLOCK_TRAILER_SIZE, ahead_to)
        content = memoryview(raw)[:-4]
        stored = int.from_bytes(raw[-4:], "little")
        computed = self._checksum(content, handle.offset)
        if changed and computed != stored:
            plain = without_global_seqno(bytes(content[:-1]))
            computed = self._checksum(plain + content[-1:], handle.offset)
        if computed != stored:
            raise CorruptionError(
                f"the SST file is corrupt: the block's checksum is {stored:08x}, but the checksum "
                f"of its content is {computed:08x}"
            )
        return content

    def _checksum(self, content: bytes | memoryview, offset: int) -> int:
        footer = self.footer
        plain = stored_checksum(footer.checksum_type, content)
        return (plain + context_modifier(footer.base_context, offset)) & 0xFFFFFFFF


def _read_together(handles: Iterable[BlockHandle], most: int) -> Iterator[list[BlockHandle]]:
    """Group block handles so that the blocks of each group can be fetched with one read.

    Stop once the groups cover `most` bytes, and ignore the remaining handles.
    """
    group: list[BlockHandle] = []
    end = limit = 0
    for handle in handles:
        offset, size = handle.offset, handle.size + BLOCK_TRAILER_SIZE
        if not (group and end <= offset <= end + _NEAR and offset + size <= limit):
            if group:
                yield group
            group, end, limit = [], offset, offset + CachedReader.AHEAD
        group.append(handle)
        # The gaps between blocks are read and kept too, so they count against the budget.
        end, most = offset + size, most - (offset + size - end)
        if most <= 0:
            break
    yield group
