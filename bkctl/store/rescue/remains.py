"""Recover a store's SST file that has the wrong size, or a corrupt footer, index or metadata.

    data blocks | filter | index | dictionary | range deletions | properties | metaindex | footer

The blocks are found by their checksums. The data blocks up to the first corrupt one
are copied into a new file, with a new index. The rest of the old file supplies the proofs:

    the properties or the last key    that no data block is missing
    the properties or the metaindex   whether the file had range deletions
    the MANIFEST's entry              that it is this file, and an ingested file's sequence number
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterator

from msgspec import Struct

from bkctl.codec.crc32c import stored_crc32c
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError
from bkctl.sst.check.unindexed import FORMAT_VERSION, Checksums, leading_blocks, plain_block
from bkctl.sst.format.blocks import data_entries, meta_entries
from bkctl.sst.format.checksums import ChecksumType, context_modifier, stored_checksum
from bkctl.sst.format.compression import NONE, Decompressor
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.format.footer import (
    FOOTER_SIZE,
    BlockHandle,
    checksum_fields,
    decode_handle,
    encode_footer,
    encode_handle,
)
from bkctl.sst.format.properties import (
    EXTERNAL_VERSION,
    GLOBAL_SEQNO,
    TableProperties,
    parse_properties,
)
from bkctl.sst.read.reader import DICTIONARY, PROPERTIES, RANGE_DELETIONS, SstReader
from bkctl.sst.write.table_builder import meta_block

_MERGE, _RANGE_DELETION = 0x02, 0x0F
_ZSTD_DICTIONARY = b"\x37\xa4\x30\xec"
# The dictionary, the range deletions, the properties and the metaindex.
_LAST_BLOCKS = 4
_MAX_METAINDEX = 1 << 10


class ListedSst(Struct, frozen=True):
    """An SST file's properties according to the MANIFEST; all bounds are inclusive."""

    size: int
    smallest_key: bytes
    largest_key: bytes
    smallest_sequence: int
    largest_sequence: int


class Remains:
    """The valid blocks of an SST file.

    - `first_key`, `last_key`: the bounds of the user keys in the valid data blocks.
    - `has_all_records`: whether no later key is missing.
    - `has_all_deletions`: whether it is proved that no range deletion is missing.
    """

    def __init__(self, reader: SstSource, listed: ListedSst) -> None:
        """Search a damaged SST file for valid blocks; `reader` must not raise I/O errors.

        Raise CorruptionError if nothing in it is usable, or if it is not the `listed` file.
        """
        self._reader, self._listed = reader, listed
        self._checksums, blocks = self._find_blocks()
        self._named: dict[str, BlockHandle] | None = None
        self._properties: TableProperties | None = None
        self._find_metadata(blocks[-_LAST_BLOCKS:])
        self._dictionary = self._find_dictionary(blocks[-_LAST_BLOCKS:])
        self._index: list[tuple[bytes, BlockHandle]] = []
        self._records = self._merges = self._highest_sequence = 0
        self.first_key = self.last_key = b""
        self._find_records(blocks)
        self._deletions, self._deletion_count = self._find_deletions(blocks[-_LAST_BLOCKS:])
        properties = self._properties
        has_none = (
            not properties.num_range_deletions
            if properties is not None
            else self._named is not None and RANGE_DELETIONS not in self._named
        )
        self.has_all_deletions = has_none or self._deletions is not None
        self.has_all_records = self.last_key == listed.largest_key or (
            properties is not None and len(self._index) == properties.num_data_blocks
        )
        if not (self._index or (self.has_all_records and self._deletions)):
            raise CorruptionError("the SST file has no valid data block")
        if has_none and self.first_key != listed.smallest_key:
            raise CorruptionError("the SST file's first key differs from that in the MANIFEST")

    def _find_blocks(self) -> tuple[Checksums, list[BlockHandle]]:
        footer = self._reader.read_at(max(0, self._listed.size - FOOTER_SIZE), FOOTER_SIZE)
        stated, base = checksum_fields(footer)
        types = [ChecksumType.CRC32C, ChecksumType.XXH3]
        for each in reversed(types) if stated == ChecksumType.XXH3 else types:
            if blocks := list(leading_blocks(self._reader, Checksums(each, base))):
                return Checksums(each, base), blocks
        raise CorruptionError("the SST file's first block is not valid")

    def _find_metadata(self, last: list[BlockHandle]) -> None:
        """Load the damaged SST file's metaindex and table properties.

        If the footer does not lead to them, search `last`, the last valid blocks of the file.
        """
        reader, size = self._reader, self._listed.size
        with contextlib.suppress(CorruptionError):
            sst = SstReader(reader, "", ingested=True)
            self._named = dict(sst.meta_blocks)
            self._properties = sst.properties
        for handle in reversed(last[-2:] if self._properties is None else ()):
            with contextlib.suppress(CorruptionError):
                block = self._plain_metadata(handle)
                values = {
                    name.decode("latin-1"): block[start:end]
                    for name, start, end in meta_entries(block)
                }
                if PROPERTIES in values:
                    self._named = {name: decode_handle(v, 0)[0] for name, v in values.items()}
                elif "rocksdb.num.data.blocks" in values:
                    self._properties = parse_properties(block)
                else:
                    continue
            if self._properties is not None:
                if not 0 < size - FOOTER_SIZE - handle.end < _MAX_METAINDEX:
                    raise CorruptionError("the file's metadata is that of another SST file")
                return

    def _plain_metadata(self, handle: BlockHandle) -> bytes:
        return plain_block(self._reader, handle, Decompressor(FORMAT_VERSION))

    def _named_block(self, name: str) -> BlockHandle | None:
        """Return the block that the metaindex has under `name`, if that block is valid."""
        handle = (self._named or {}).get(name)
        if handle is None:
            return None
        found = next(leading_blocks(self._reader, self._checksums, handle.offset), None)
        return handle if found == handle else None

    def _find_dictionary(self, last: list[BlockHandle]) -> BlockHandle | None:
        """Return the location of the SST file's compression dictionary, or None if not found.

        Without a metaindex, a trained zstd dictionary is recognized among `last`, the file's last
        valid blocks. A mistake cannot produce wrong data: each block names its dictionary's ID, and
        fails to decompress without that dictionary.
        """
        if self._named is not None:
            return self._named_block(DICTIONARY)
        return next(
            (each for each in last if self._reader.read_at(each.offset, 4) == _ZSTD_DICTIONARY),
            None,
        )

    def _find_records(self, blocks: list[BlockHandle]) -> None:
        """Build a new index for the damaged SST file's data `blocks`, up to the first invalid one.

        A block is invalid if it cannot be decoded, is out of order, or exceeds the key range or the
        sequence numbers that the MANIFEST lists for the file.
        """
        dictionary = b"" if self._dictionary is None else self._plain_metadata(self._dictionary)
        codec, listed = Decompressor(FORMAT_VERSION, dictionary), self._listed
        before = (listed.smallest_key, -1 << 64)
        count = len(blocks) if self._properties is None else self._properties.num_data_blocks
        for handle in blocks[:count]:
            trailers: list[int] = []
            try:
                keys, _ = data_entries(plain_block(self._reader, handle, codec), trailers)
            except CorruptionError:
                return
            # An index block fails this test, as its first key is that of the first data block.
            if not keys or (keys[0], -trailers[0]) <= before or keys[-1] > listed.largest_key:
                return
            if (highest := max(trailers) >> 8) > listed.largest_sequence:
                return
            before = (keys[-1], -trailers[-1])
            self._index.append((keys[-1] + trailers[-1].to_bytes(8, "little"), handle))
            self.first_key, self.last_key = self.first_key or keys[0], keys[-1]
            self._highest_sequence = max(self._highest_sequence, highest)
            self._records += len(keys)
            self._merges += sum(trailer & 0xFF == _MERGE for trailer in trailers)

    def _find_deletions(self, last: list[BlockHandle]) -> tuple[BlockHandle | None, int]:
        """Return the location of the range deletion block and its record count, or (None, 0).

        If the metaindex does not lead to that block, search `last`, the file's last valid blocks.
        """
        named = self._named_block(RANGE_DELETIONS)
        # Without either, the block could be the index, whose keys can be of any type.
        is_expected = self._properties is not None and self._properties.num_range_deletions > 0
        for handle in [named] if named else last[::-1] if is_expected else []:
            trailers: list[int] = []
            with contextlib.suppress(CorruptionError):
                data_entries(self._plain_metadata(handle), trailers)
                if {each & 0xFF for each in trailers} == {_RANGE_DELETION}:
                    return handle, len(trailers)
        return None, 0

    @property
    def _is_ingested(self) -> bool:
        """Whether the file was ingested, so that the MANIFEST has its records' sequence number."""
        if self._properties is not None:
            return EXTERNAL_VERSION in self._properties.user
        listed = self._listed
        return not self._highest_sequence and listed.smallest_sequence == listed.largest_sequence

    def pieces(self) -> Iterator[bytes]:
        """Yield the bytes of a valid SST file with the valid records and range deletions."""
        offset = 0

        def add(content: bytes) -> tuple[bytes, BlockHandle]:
            nonlocal offset
            handle = BlockHandle(offset, len(content) - 1)
            offset = handle.end
            return content + stored_crc32c(content), handle

        def copy(handle: BlockHandle) -> tuple[bytes, BlockHandle]:
            return add(self._content(handle))

        def encode(entries: list[tuple[bytes, bytes]]) -> tuple[bytes, BlockHandle]:
            return add(meta_block(entries) + bytes([NONE]))

        yield from (copy(handle)[0] for _, handle in self._index)
        data_size = offset
        piece, index = encode([(key, encode_handle(handle)) for key, handle in self._index])
        yield piece
        named = {}
        for name, handle in ((DICTIONARY, self._dictionary), (RANGE_DELETIONS, self._deletions)):
            if handle is not None:
                piece, named[name] = copy(handle)
                yield piece
        piece, named[PROPERTIES] = encode(self._new_properties(data_size, index))
        yield piece
        piece, metaindex = encode(sorted((n.encode(), encode_handle(h)) for n, h in named.items()))
        yield piece + encode_footer(FORMAT_VERSION, ChecksumType.CRC32C, metaindex, index)

    def _content(self, handle: BlockHandle) -> bytes:
        """Read a block again, which a failing disk may not allow, and verify its checksum."""
        stored = self._reader.read_at(handle.offset, handle.end - handle.offset)
        computed = stored_checksum(self._checksums.type, stored[:-4])
        computed += context_modifier(self._checksums.base_context, handle.offset)
        if computed & 0xFFFFFFFF != int.from_bytes(stored[-4:], "little"):
            raise CorruptionError(f"the block at offset {handle.offset} cannot be read again")
        return stored[:-4]

    def _new_properties(self, data_size: int, index: BlockHandle) -> list[tuple[bytes, bytes]]:
        numbers = {
            "rocksdb.data.size": data_size,
            "rocksdb.index.size": index.end - index.offset,
            "rocksdb.merge.operands": self._merges,
            "rocksdb.num.data.blocks": len(self._index),
            "rocksdb.num.entries": self._records + self._deletion_count,
            "rocksdb.num.range-deletions": self._deletion_count,
        }
        values = {name: encode_uvarint(number) for name, number in numbers.items()}
        if self._is_ingested:
            values |= {EXTERNAL_VERSION: struct.pack("<I", 2), GLOBAL_SEQNO: bytes(8)}
        return sorted((name.encode(), value) for name, value in values.items())
