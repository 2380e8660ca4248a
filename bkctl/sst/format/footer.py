"""Parse and encode the footer and block handles of an SST file (RocksDB's block-based table).

    file     data blocks | filter, index, dictionary and tombstone blocks | properties | metaindex
             | footer
    block    payload, then a trailer of 5 bytes: compression type (1), checksum (4, LE)
    handle   varint offset, varint size of the payload (the trailer not counted)

    footer, format 1 to 5, 53 bytes         footer, format 6, 53 bytes
     1  checksum type                        1  checksum type
    40  metaindex handle, index handle,      4  3E 00 7A 00
        zeros                                4  checksum of the footer, this field as zeros
                                             4  base of the context checksums, never 0
                                             4  metaindex size; it ends right before the footer
                                            24  zeros
     4  format version, LE                   4  format version, LE
     8  88E241B785F4CFF7, LE                 8  88E241B785F4CFF7, LE

Format 0 has the 40 bytes of handles and zeros, then DB4775248B80FB57 (48 bytes in all), and always
uses crc32c. Source: RocksDB's table/format.cc.
"""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.varint import decode_uvarint, encode_uvarint
from bkctl.errors import CorruptionError, SourceError
from bkctl.sst.format.checksums import ChecksumType, context_modifier, stored_checksum

BLOCK_TRAILER_SIZE = 5
FOOTER_SIZE = 53
LEGACY_FOOTER_SIZE = 48
MAX_FORMAT_VERSION = 6

# The size limit for any block, compressed or not, in readers and writers. A data block can have a
# row of 120 MiB, and with TiKV's longest keys, an index has a quarter of its file's size.
MAX_BLOCK_SIZE = 1 << 30

_MAGIC = (0x88E241B785F4CFF7).to_bytes(8, "little")
_LEGACY_MAGIC = (0xDB4775248B80FB57).to_bytes(8, "little")
_EXTENDED_MAGIC = b"\x3e\x00\x7a\x00"
_HANDLES_SIZE = 40
_CONTEXT_FORMAT = 6


class BlockHandle(Struct, frozen=True):
    """The offset and size of a block's payload in the file, in bytes."""

    offset: int
    size: int

    @property
    def end(self) -> int:
        """The offset after the block and its trailer, where the next block starts."""
        return self.offset + self.size + BLOCK_TRAILER_SIZE


class Footer(Struct, frozen=True):
    """The parsed footer of an SST file.

    - `offset`: the position of the footer itself.
    - `format_version`, `checksum_type`: the file's format version and block checksum algorithm.
    - `metaindex`: the location of the metaindex block.
    - `index`: the location of the index block; None in format 6, where the metaindex locates
      it.
    - `base_context`: the per-file number that format 6 mixes into checksums; 0 in older
      formats.
    - `flaws`: harmless deviations from the form that RocksDB writes (non-zero padding, overlong
      varints). No checksum covers these bytes before format 6.
    """

    offset: int
    format_version: int
    checksum_type: ChecksumType
    metaindex: BlockHandle
    index: BlockHandle | None
    base_context: int = 0
    flaws: tuple[str, ...] = ()

    def check_handle(self, handle: BlockHandle) -> BlockHandle:
        """Return `handle` if its block ends before the footer; otherwise raise CorruptionError."""
        if handle.end > self.offset:
            raise CorruptionError(
                f"the SST file is corrupt: a block of {handle.size} bytes at offset "
                f"{handle.offset} would run past the file's blocks, which end at offset "
                f"{self.offset}"
            )
        return handle


def decode_handle(buf: bytes, pos: int) -> tuple[BlockHandle, int]:
    """Decode the block handle (offset and size) at `pos`; return it and the position after it.

    Raise CorruptionError if the handle is truncated.
    """
    offset, pos = decode_uvarint(buf, pos)
    size, pos = decode_uvarint(buf, pos)
    return BlockHandle(offset, size), pos


def is_magic(tail: bytes) -> bool:
    """Return whether `tail`, the last 8 bytes of a file, is an SST magic number."""
    return tail in (_MAGIC, _LEGACY_MAGIC)


def checksum_fields(raw: bytes) -> tuple[int, int]:
    """Read the checksum settings from the bytes of a possibly corrupt or partial SST footer.

    Return the checksum type, and the per-file number that format 6 mixes into checksums (or 0).
    """
    is_extended = raw[1:5] == _EXTENDED_MAGIC
    return raw[0] if raw else 0, int.from_bytes(raw[9:13], "little") if is_extended else 0


def encode_handle(handle: BlockHandle) -> bytes:
    """Encode a block handle as two varints: offset and size."""
    return encode_uvarint(handle.offset) + encode_uvarint(handle.size)


def encode_footer(
    format_version: int, checksum_type: ChecksumType, metaindex: BlockHandle, index: BlockHandle
) -> bytes:
    """Encode the footer of an SST file of format version 1 to 5."""
    handles = encode_handle(metaindex) + encode_handle(index)
    version = format_version.to_bytes(4, "little")
    return bytes([checksum_type]) + handles.ljust(_HANDLES_SIZE, b"\0") + version + _MAGIC


def parse_footer(tail: bytes, file_size: int) -> Footer:
    """Parse the footer from `tail`, the file's last 53 bytes (or all of a shorter file).

    Raise CorruptionError if the footer is missing or corrupt. Raise SourceError if its format is
    newer than 6 and its checksum shows that the version number is not corrupt.
    """
    magic = tail[-8:]
    if magic == _LEGACY_MAGIC and len(tail) >= LEGACY_FOOTER_SIZE:
        offset = file_size - LEGACY_FOOTER_SIZE
        handles = tail[-LEGACY_FOOTER_SIZE:][:_HANDLES_SIZE]
        return _with_handles(offset, 0, ChecksumType.CRC32C, handles)
    if magic != _MAGIC:
        raise CorruptionError("not an SST file: it does not end in RocksDB's magic number")
    if len(tail) < FOOTER_SIZE:
        raise CorruptionError(
            f"the file is truncated: {file_size} bytes are too few for an SST file"
        )
    raw = tail[-FOOTER_SIZE:]
    version = int.from_bytes(raw[-12:-8], "little")
    if not 1 <= version <= MAX_FORMAT_VERSION:
        problem = (
            f"unsupported SST format version {version} (bkctl reads versions 1 to "
            f"{MAX_FORMAT_VERSION})"
        )
        if version and _has_valid_checksum(raw, file_size - FOOTER_SIZE):
            raise SourceError(f"{problem}; use a newer bkctl")
        raise CorruptionError(problem)
    try:
        checksum_type = ChecksumType(raw[0])
    except ValueError:
        raise CorruptionError(
            "the SST file is corrupt or unsupported: its footer has the unknown checksum type "
            f"{raw[0]}"
        ) from None
    offset = file_size - FOOTER_SIZE
    if version >= _CONTEXT_FORMAT:
        return _with_context(raw, offset, version, checksum_type)
    return _with_handles(offset, version, checksum_type, raw[1 : 1 + _HANDLES_SIZE])


def _with_handles(offset: int, version: int, checksum_type: ChecksumType, handles: bytes) -> Footer:
    metaindex, pos = decode_handle(handles, 0)
    index, pos = decode_handle(handles, pos)
    flaws = []
    numbers = (metaindex.offset, metaindex.size, index.offset, index.size)
    if b"".join(map(encode_uvarint, numbers)) != handles[:pos]:
        flaws.append(
            "the SST file may be corrupt: the footer's block handles are not in their shortest form"
        )
    if any(handles[pos:]):
        flaws.append("the SST file may be corrupt: the footer's padding is not zero")
    footer = Footer(offset, version, checksum_type, metaindex, index, flaws=tuple(flaws))
    footer.check_handle(metaindex)
    footer.check_handle(index)
    return footer


def _footer_checksum(raw: bytes, offset: int, checksum_type: ChecksumType) -> int:
    """Compute the checksum of a footer of format 6 or later."""
    computed = stored_checksum(checksum_type, raw[:5] + bytes(4) + raw[9:])
    return (computed + context_modifier(int.from_bytes(raw[9:13], "little"), offset)) & 0xFFFFFFFF


def _has_valid_checksum(raw: bytes, offset: int) -> bool:
    if raw[1:5] != _EXTENDED_MAGIC or not ChecksumType.NONE < raw[0] <= max(ChecksumType):
        return False
    return _footer_checksum(raw, offset, ChecksumType(raw[0])) == int.from_bytes(raw[5:9], "little")


def _with_context(raw: bytes, offset: int, version: int, checksum_type: ChecksumType) -> Footer:
    if raw[1:5] != _EXTENDED_MAGIC:
        raise CorruptionError(
            "the file is corrupt: the SST footer's extended magic number is wrong"
        )
    stored = int.from_bytes(raw[5:9], "little")
    base = int.from_bytes(raw[9:13], "little")
    if base == 0:
        raise CorruptionError(
            "the file is corrupt: the SST footer's base context checksum is 0, which RocksDB "
            "never writes"
        )
    computed = _footer_checksum(raw, offset, checksum_type)
    if computed != stored:
        raise CorruptionError(
            f"the SST file is corrupt: the footer's checksum is {stored:08x}, but the checksum of "
            f"its content is {computed:08x}"
        )
    size = int.from_bytes(raw[13:17], "little")
    start = offset - BLOCK_TRAILER_SIZE - size
    if start < 0:
        raise CorruptionError(
            f"the SST file is corrupt: a metaindex (the list of its metadata blocks) of {size} "
            "bytes does not fit in the file"
        )
    flaws = (
        ("the SST file may be corrupt: the footer's padding is not zero",)
        if any(raw[17:41])
        else ()
    )
    return Footer(offset, version, checksum_type, BlockHandle(start, size), None, base, flaws)
