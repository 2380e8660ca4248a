"""Compress the blocks of an SST file, and decompress them with a limit on the output size.

    type  codec     payload, format 2 and up        payload, format 0 and 1
       0  none      the block                       the same
       1  snappy    raw snappy (holds its size)     the same
       2  zlib      varint plain size, raw deflate  raw deflate
       3  bzip2     varint plain size, bzip2        bzip2
     4,5  lz4(hc)   varint plain size, lz4 block    plain size (4, LE), 4 bytes unused, lz4 block
       6  xpress    Windows only; refused
       7  zstd      varint plain size, one frame    the same (also as type 40, its trial number)

Source: RocksDB's util/compression.h.
"""

from __future__ import annotations

import bz2
import struct
import zlib
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from operator import eq

import cramjam
import lz4.block
import snappy
import zstandard

from bkctl.codec.stored_blocks import StoredBlock
from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError
from bkctl.process.shortage import raise_if_out_of_memory
from bkctl.sst.format.footer import BLOCK_TRAILER_SIZE

NONE = 0
SNAPPY = 1
ZLIB = 2
BZIP2 = 3
LZ4 = 4
LZ4HC = 5
XPRESS = 6
ZSTD = 7
ZSTD_TRIAL = 0x40

_NAMES = {
    SNAPPY: "snappy",
    ZLIB: "zlib",
    BZIP2: "bzip2",
    LZ4: "lz4",
    LZ4HC: "lz4hc",
    XPRESS: "xpress",
    ZSTD: "zstd",
    ZSTD_TRIAL: "zstd",
}
_RAW_DEFLATE = -15
_LZ4_OLD_HEADER = 8
_MAX_VARINT = 10
# The first format in which a payload starts with its uncompressed size as a varint.
_SIZED_FORMAT = 2
_LZ4S = frozenset({LZ4, LZ4HC})
_USUAL = _LZ4S | {ZSTD}
# The largest value of a three-byte varint.
_MAX_USUAL = (1 << 21) - 1
_TRAILER = BLOCK_TRAILER_SIZE
_U32 = struct.Struct("<I")
_lz4_into = cramjam.lz4.decompress_block_into
_FAILURES = (
    zstandard.ZstdError,
    lz4.block.LZ4BlockError,
    zlib.error,
    snappy.UncompressError,
    EOFError,
    OSError,
    ValueError,
    OverflowError,
)

Body = tuple[int, bytes | memoryview]
"""A compression type and the compressed stream without its size prefix."""

Compress = Callable[[memoryview], bytes]

# On table rows, level 1 is at least 20% faster than level 3, and within 5% in size.
_ZSTD_LEVEL = 1


def compressor(codec: str, level: int | None) -> tuple[int, Compress]:
    """Return RocksDB's compression type for `codec` and a function that compresses an SST block.

    `codec` is `zstd`, `lz4`, `snappy` or `none`. A `level` of None selects the fastest level. The
    function does not prepend the uncompressed size.
    """
    if codec == "zstd":
        return ZSTD, zstandard.ZstdCompressor(level=level or _ZSTD_LEVEL).compress
    if codec == "lz4" and level is None:
        return LZ4, lambda plain: lz4.block.compress(plain, store_size=False)
    if codec == "lz4":
        return LZ4HC, lambda plain: lz4.block.compress(
            plain, "high_compression", compression=level, store_size=False
        )
    if codec == "snappy":
        return SNAPPY, lambda plain: bytes(snappy.compress(plain))
    return NONE, bytes


class Decompressor:
    """Decompresses the block payloads of one SST file; not thread-safe."""

    def __init__(self, format_version: int, dictionary: bytes = b"") -> None:
        """Prepare to decompress the blocks of an SST file that has the given format version.

        `dictionary` is the file's compression dictionary, if any. It applies to zlib, lz4 and zstd.
        """
        self._sized = format_version >= _SIZED_FORMAT
        self._dictionary = dictionary

    @cached_property
    def _zstd(self) -> zstandard.ZstdDecompressor:
        """The zstd context, created lazily: it takes 96 KiB, and hundreds of files may be open."""
        trained = zstandard.ZstdCompressionDict(self._dictionary) if self._dictionary else None
        return zstandard.ZstdDecompressor(dict_data=trained)

    def decompress(self, codec: int, payload: bytes | memoryview, limit: int) -> bytes:
        """Return the decompressed block, which may be at most `limit` bytes.

        The declared size is checked before memory is allocated, and again against the result. Raise
        CorruptionError if the sizes disagree or the payload is invalid.
        """
        if codec == NONE:
            return bytes(payload)
        codec_name = _NAMES.get(codec)
        if codec_name is None:
            raise CorruptionError(
                f"the file is corrupt or unsupported: unknown compression type {codec:#04x}"
            )
        if codec == XPRESS:
            raise CorruptionError(
                "cannot read the file: the block is compressed with xpress, which only Windows "
                "can read"
            )
        try:
            size, body = self._declared(codec, payload)
            if size is not None and size > limit:
                raise CorruptionError(
                    f"the file is corrupt or unsupported: the {codec_name} block declares {size} "
                    f"bytes, over the limit of {limit}"
                )
            plain = self._run(codec, body, limit if size is None else size)
        except _FAILURES as e:
            raise_if_out_of_memory(e)
            raise CorruptionError(
                f"the file is corrupt: {codec_name} cannot decompress the block: {_one_line(e)}"
            ) from None
        if size is not None and len(plain) != size:
            raise CorruptionError(
                f"the file is corrupt: the {codec_name} block declares {size} bytes and holds "
                f"{len(plain)} after decompression"
            )
        return plain

    def bodies(
        self, stored: Iterable[StoredBlock], plain_bytes: int, limit: int
    ) -> tuple[list[Body], list[int]]:
        """Return the payloads and the uncompressed sizes of the SST blocks `stored`, as two lists.

        The caller uses the sizes to allocate one output buffer, and then passes each payload, a
        (compression type, data) pair, to `put`. The lists end once the sizes total `plain_bytes`.

        Blocks other than ordinary lz4 or zstd blocks (128 bytes to 2 MiB, no dictionary) are
        returned already decompressed. Raise CorruptionError if such a block is invalid or
        decompresses to more than `limit` bytes.
        """
        sizes: list[int] = []
        bodies: list[Body] = []
        most = min(limit, _MAX_USUAL) if self._sized and not self._dictionary else -1
        for block in stored:
            data, start, stop = block.buffer, block.start + 2, block.stop - _TRAILER
            codec, low = data[stop], data[start - 2]
            size = low - 0x80 + (data[start - 1] << 7)
            if size >= 1 << 14:
                size, start = size + (data[start] - 1 << 14), start + 1
            if codec in _USUAL and low >= 0x80 and size <= most:
                bodies.append((codec, data[start:stop]))
            else:
                payload = data[block.start : stop]
                plain = payload if codec == NONE else self.decompress(codec, payload, limit)
                size = len(plain)
                bodies.append((NONE, plain))
            sizes.append(size)
            plain_bytes -= size
            if plain_bytes <= 0:
                break
        return bodies, sizes

    def put_all(self, bodies: Sequence[Body], places: Sequence[memoryview]) -> bool:
        """Decompress the SST block payloads `bodies` into the buffers `places`; lz4 is fastest.

        Return True if every block filled its buffer exactly. After a False result, the content of
        all buffers is undefined.
        """
        codecs, streams = zip(*bodies, strict=True)
        if not _LZ4S.issuperset(codecs):
            return all(map(self.put, codecs, streams, places))
        sizes = list(map(len, places))
        try:
            has_prefix = any(map(eq, map(_U32.unpack_from, streams), zip(sizes)))
            return not has_prefix and list(map(_lz4_into, streams, places, sizes)) == sizes
        except (*_FAILURES, struct.error, cramjam.DecompressionError):
            return False

    def put(self, codec: int, body: bytes | memoryview, place: memoryview) -> bool:
        """Decompress one SST block's payload `body` directly into the output buffer `place`.

        `codec` is RocksDB's compression type. Return True if the output filled the buffer exactly.
        After a False result, use the slower method `decompress`, which returns the block or
        explains the error.
        """
        size = len(place)
        try:
            if codec == ZSTD:
                place[:] = self._run_zstd(body, size)
            elif codec == NONE:
                place[:] = body
            else:
                # Unlike RocksDB, the library would also accept a stream with a size prefix.
                is_bare = _U32.unpack_from(body)[0] != size
                return is_bare and _lz4_into(body, place, size) == size
        except (*_FAILURES, struct.error, cramjam.DecompressionError):
            return False
        return True

    def _declared(
        self, codec: int, payload: bytes | memoryview
    ) -> tuple[int | None, bytes | memoryview]:
        """Split a block's payload into its declared uncompressed size and its compressed stream.

        The size is None if the format does not record it.
        """
        if codec == SNAPPY:
            return decode_uvarint(bytes(payload[:_MAX_VARINT]), 0)[0], payload
        if self._sized or codec in (ZSTD, ZSTD_TRIAL):
            size, start = decode_uvarint(bytes(payload[:_MAX_VARINT]), 0)
            return size, payload[start:]
        if codec in (LZ4, LZ4HC):
            if len(payload) < _LZ4_OLD_HEADER:
                raise CorruptionError(
                    "the file is corrupt: the lz4 block is too short for its header"
                )
            return int.from_bytes(payload[:4], "little"), payload[_LZ4_OLD_HEADER:]
        return None, payload

    def _run(self, codec: int, body: bytes | memoryview, bound: int) -> bytes:
        """Return the decompressed stream, producing at most `bound` bytes."""
        if codec in (ZSTD, ZSTD_TRIAL):
            return self._run_zstd(body, bound)
        if codec in (LZ4, LZ4HC):
            plain: bytes = lz4.block.decompress(
                body, uncompressed_size=bound, dict=self._dictionary
            )
            return plain
        if codec == SNAPPY:
            plain = snappy.uncompress(body)
            return bytes(plain)
        if codec == ZLIB:
            inflate = zlib.decompressobj(_RAW_DEFLATE, self._dictionary)
            plain = inflate.decompress(body, bound + 1)
            return _checked_output(plain, bound, inflate.eof and not inflate.unused_data)
        stream = bz2.BZ2Decompressor()
        plain = stream.decompress(body, bound + 1)
        return _checked_output(plain, bound, stream.eof and not stream.unused_data)

    def _run_zstd(self, body: bytes | memoryview, bound: int) -> bytes:
        # The library prefers the frame header's size to max_output_size, so check that first.
        framed = zstandard.frame_content_size(body)
        if framed not in (-1, bound):
            raise CorruptionError(
                f"the file is corrupt: the zstd block declares {bound} bytes, but its frame "
                f"header declares {framed}"
            )
        return self._zstd.decompress(body, max_output_size=bound, allow_extra_data=False)


def _checked_output(plain: bytes, bound: int, ended: bool) -> bytes:
    """Return the decompressed block `plain` after checking that it is complete and not too large.

    `ended` says whether the compressed stream ended exactly at the end of the input. Raise
    CorruptionError if it did not, or if the block exceeds `bound` bytes.
    """
    if len(plain) > bound:
        raise CorruptionError(
            "the file is corrupt or unsupported: the block decompresses to more than the "
            f"{bound} bytes allowed"
        )
    if not ended:
        raise CorruptionError(
            "the file is corrupt: the block's compressed stream is truncated or has trailing bytes"
        )
    return plain


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split()) or type(error).__name__
