"""Read a Titan blob file, which is a sequence of key-value records.

    file     header | record ... | [dictionary block | metaindex block] | footer
    header   2BE0A614 (4) | version 1, 2 or 3 (4) | from version 2: flags (4)
             | from version 3: block size (8), which says how records are aligned
    record   crc32c of what follows (4) | size of the payload (4) | compression type (1) | payload
    payload  uncompressed, or compressed like a format 2 block (`bkctl.sst.format.compression`):
             varint length, key, varint length, value
    footer   metaindex handle, zeros up to 20 bytes | 2BE0A6148E39EDC6 (8) | crc32c of that (4)

Numbers are little-endian, and CRC-32C checksums are not masked. The only flag, 1, means that
records are compressed with a dictionary, which the metaindex locates; blocks have trailers as in
SST files. A record's key is the user key. There may be zero padding between records. Sources:
Titan's src/blob_format.h, blob_file_builder.cc and blob_file_reader.cc.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence

from bkctl.codec.crc32c import crc32c, masked_crc32c
from bkctl.codec.varint import decode_uvarint, encode_uvarint
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import meta_entries
from bkctl.sst.format.compression import NONE, Decompressor
from bkctl.sst.format.corruption import located
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.format.footer import (
    BLOCK_TRAILER_SIZE,
    MAX_BLOCK_SIZE,
    BlockHandle,
    decode_handle,
    encode_handle,
)
from bkctl.sst.read.reader import DICTIONARY
from bkctl.user_data import private_key

RECORD_HEADER_SIZE = 9
FOOTER_SIZE = 32
MAGIC = 0x2BE0A614
FOOTER_MAGIC = 0x2BE0A6148E39EDC6
HAS_DICTIONARY = 1
_RECORD_HEAD = struct.Struct("<II")
_HEADER_SIZES = {1: 8, 2: 12, 3: 20}
_MAX_HEADER_SIZE = 20
_HANDLE_SIZE = 20
_MAX_METAINDEX = 128
_COMPRESSION_FORMAT = 2
# The size limit for a record, compressed or not, is the same as for an SST block.
MAX_RECORD_SIZE = MAX_BLOCK_SIZE
# Reading through a gap of this size is cheaper than a separate read.
_NEAR = 64 << 10
_MAX_STRETCH = 4 << 20


class BlobFile:
    """Reads records from one blob file through `reader`, which the caller must close.

    `name` is shown in errors. Not thread-safe.
    """

    def __init__(self, reader: SstSource, name: str) -> None:
        """Validate the blob file's header and footer, and load its compression dictionary.

        Raise CorruptionError if any of them is invalid.
        """
        self.name = name
        self._reader = reader
        with located(name, 0):
            flags, self._start = self._header()
        self._end = reader.size - FOOTER_SIZE
        with located(name, max(0, self._end)):
            metaindex = self._metaindex()
            if (metaindex is not None) != bool(flags & HAS_DICTIONARY):
                raise CorruptionError(
                    "the Titan blob file is corrupt: its header and footer disagree on whether "
                    "it has a compression dictionary"
                )
        dictionary = b"" if metaindex is None else self._dictionary(metaindex)
        self._codec = Decompressor(_COMPRESSION_FORMAT, dictionary)

    def read(self, offsets: Sequence[int], sizes: Sequence[int]) -> list[bytes]:
        """Return the blob records of `sizes` bytes at the ascending `offsets`, still compressed.

        Raise CorruptionError if a record has the wrong size or checksum.
        """
        records: list[bytes] = []
        first = 0
        while first < len(offsets):
            start, end, last = offsets[first], offsets[first] + sizes[first], first + 1
            while last < len(offsets):
                further = offsets[last] + sizes[last]
                if offsets[last] - end > _NEAR or further - start > _MAX_STRETCH:
                    break
                end, last = max(end, further), last + 1
            with located(self.name, start):
                self._check_place(start, max(sizes[first:last]), end)
                chunk = self._read(start, end - start)
            for offset, size in zip(offsets[first:last], sizes[first:last], strict=True):
                at = offset - start
                record = chunk[at : at + size]
                if size < RECORD_HEADER_SIZE:
                    raise self.damage(
                        offset,
                        (
                            f"the Titan blob file is corrupt: a blob record of {size} bytes "
                            "is too short to be valid"
                        ),
                    )
                checksum, length = _RECORD_HEAD.unpack_from(record)
                if crc32c(record[4:]) != checksum:
                    raise self.damage(
                        offset,
                        (
                            "the blob record's checksum does not match its content, so the Titan "
                            "blob file is corrupt"
                        ),
                    )
                if length != size - RECORD_HEADER_SIZE:
                    raise self.damage(
                        offset,
                        (
                            "the Titan data is corrupt: the blob record's size differs from "
                            "the size in its blob index"
                        ),
                    )
                records.append(record)
            first = last
        return records

    def value(self, offset: int, record: bytes, key: bytes) -> bytes:
        """Decompress a raw Titan blob record and return the value that it holds for `key`.

        `offset` is the record's position in the blob file, for error messages. Raise
        CorruptionError if the record is invalid or belongs to another key.
        """
        try:
            return self._value(record, key)
        except CorruptionError as e:
            raise self.damage(offset, str(e)) from None

    def _value(self, record: bytes, key: bytes) -> bytes:
        codec = record[RECORD_HEADER_SIZE - 1]
        if codec == NONE:
            plain, start = record, RECORD_HEADER_SIZE
        else:
            payload = memoryview(record)[RECORD_HEADER_SIZE:]
            plain, start = self._codec.decompress(codec, payload, MAX_RECORD_SIZE), 0
        prefix = encode_uvarint(len(key)) + key
        if not plain.startswith(prefix, start):
            raise CorruptionError(
                f"the blob record does not belong to key {private_key(key)}: the Titan blob file "
                "or the reference to it is corrupt"
            )
        length, pos = decode_uvarint(plain, start + len(prefix))
        if pos + length != len(plain):
            raise CorruptionError(
                "the Titan blob file is corrupt: the blob record's key and value lengths do "
                "not match its size"
            )
        return plain[pos:]

    def damage(self, offset: int, problem: str) -> CorruptionError:
        """Return a CorruptionError that reports `problem` at byte `offset` of this blob file."""
        return CorruptionError(f"{self.name}: at offset {offset}: {problem}")

    def _check_place(self, start: int, largest: int, end: int) -> None:
        if start < self._start or end > self._end:
            raise CorruptionError(
                "the Titan blob file or the reference to it is corrupt: a blob record ending at "
                f"offset {end} is outside of the file's records, which span offsets {self._start} "
                f"to {self._end}"
            )
        if largest > MAX_RECORD_SIZE:
            raise CorruptionError(
                f"a blob record of {largest} bytes is over the limit of {MAX_RECORD_SIZE} bytes: "
                "the value is too large for bkctl, or the reference to it is corrupt"
            )

    def _header(self) -> tuple[int, int]:
        """Parse the header and return its flags and the offset of the first record."""
        if self._reader.size < _HEADER_SIZES[1] + FOOTER_SIZE:
            raise CorruptionError(
                f"the file is truncated: {self._reader.size} bytes are too few for a blob file"
            )
        head = self._read(0, min(_MAX_HEADER_SIZE, self._reader.size))
        if not is_blob_file(head):
            raise CorruptionError("not a blob file: it does not begin with Titan's magic number")
        version = int.from_bytes(head[4:8], "little")
        size = _HEADER_SIZES.get(version)
        if size is None:
            raise CorruptionError(
                f"unsupported blob file version {version} (bkctl reads versions 1 to 3)"
            )
        flags = int.from_bytes(head[8:12], "little") if version > 1 else 0
        if flags & ~HAS_DICTIONARY:
            raise CorruptionError(
                "the file is corrupt or from a newer Titan: the blob file header has unknown "
                f"flags {flags:#x}"
            )
        return flags, size

    def _metaindex(self) -> BlockHandle | None:
        footer = self._read(self._end, FOOTER_SIZE)
        if int.from_bytes(footer[-12:-4], "little") != FOOTER_MAGIC:
            raise CorruptionError(
                "the file is corrupt: the blob file's footer does not have Titan's magic number"
            )
        if crc32c(footer[:-4]) != int.from_bytes(footer[-4:], "little"):
            raise CorruptionError(
                "the file is corrupt: the blob file footer's checksum does not match its content"
            )
        handle, _ = decode_handle(footer[:_HANDLE_SIZE], 0)
        return handle if handle.size else None

    def _dictionary(self, metaindex: BlockHandle) -> bytes:
        with located(self.name, metaindex.offset):
            names = self._block(metaindex)
            handles = {
                name.decode("utf-8", "backslashreplace"): decode_handle(names[start:end], 0)[0]
                for name, start, end in meta_entries(names)
            }
            if DICTIONARY not in handles:
                raise CorruptionError(
                    f"the file is corrupt: the blob file's metaindex does not name {DICTIONARY}, "
                    "its compression dictionary"
                )
        with located(self.name, handles[DICTIONARY].offset):
            return self._block(handles[DICTIONARY])

    def _block(self, handle: BlockHandle) -> bytes:
        if handle.end > self._end or handle.size > MAX_BLOCK_SIZE:
            raise CorruptionError(
                f"the file is corrupt: a metadata block of {handle.size} bytes does not fit in "
                "the blob file"
            )
        stored = self._read(handle.offset, handle.size + BLOCK_TRAILER_SIZE)
        if masked_crc32c(stored[:-4]) != int.from_bytes(stored[-4:], "little"):
            raise CorruptionError(
                "the Titan blob file is corrupt: the block's checksum does not match its content"
            )
        if stored[-5] != NONE:
            raise CorruptionError(
                "the file is corrupt: a metadata block of the blob file has compression type "
                f"{stored[-5]}, but must be uncompressed"
            )
        return stored[:-BLOCK_TRAILER_SIZE]

    def _read(self, offset: int, length: int) -> bytes:
        data = self._reader.read_at(offset, length)
        if len(data) != length:
            raise CorruptionError(
                f"the blob file is truncated: the file ends at {offset + len(data)}, before its "
                f"size of {self._reader.size} bytes"
            )
        return data


def with_new_ends(reader: SstSource, size: int) -> Iterator[bytes]:
    """Yield a copy of the damaged blob file in `reader`, with a new header and footer.

    The copy has `size` bytes.

    Missing bytes become zeros. Every record has its own checksum and key, so a damaged one is still
    detected, and so is one that needs a compression dictionary that is lost.
    """
    end = size - FOOTER_SIZE

    def content(offset: int, length: int) -> bytes:
        return reader.read_at(offset, length).ljust(length, b"\0")

    def is_block(handle: BlockHandle) -> bool:
        stored = content(handle.offset, handle.size + BLOCK_TRAILER_SIZE)
        return masked_crc32c(stored[:-4]) == int.from_bytes(stored[-4:], "little")

    sizes = range(1, min(_MAX_METAINDEX, end - BLOCK_TRAILER_SIZE))
    places = (BlockHandle(end - BLOCK_TRAILER_SIZE - each, each) for each in sizes)
    metaindex = next(filter(is_block, places), None)
    # Version 1 has the shortest header, so it overwrites no record of any version.
    header = struct.pack("<II", MAGIC, 1)
    if metaindex is not None:
        header = struct.pack("<III", MAGIC, 2, HAS_DICTIONARY)
    yield header
    for offset in range(len(header), end, _MAX_STRETCH):
        yield content(offset, min(_MAX_STRETCH, end - offset))
    footer = encode_handle(metaindex or BlockHandle(0, 0)).ljust(_HANDLE_SIZE, b"\0")
    footer += FOOTER_MAGIC.to_bytes(8, "little")
    yield footer + crc32c(footer).to_bytes(4, "little")


def is_blob_file(head: bytes) -> bool:
    """Return whether `head`, the start of a file, has Titan's blob file magic number."""
    return int.from_bytes(head[:4], "little") == MAGIC


def plain_size(record: bytes) -> int:
    """Return the uncompressed size that a blob record declares, or 0 if it is truncated."""
    if record[RECORD_HEADER_SIZE - 1] == NONE:
        return len(record)
    try:
        return decode_uvarint(record, RECORD_HEADER_SIZE)[0]
    except CorruptionError:
        return 0
