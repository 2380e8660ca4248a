"""Searches files and their names for marked data, in the encodings that bkctl uses."""

from __future__ import annotations

import base64
import hashlib
import re
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import zstandard

# LZ4 and Snappy keep the first part of a mark as a literal. The second part repeats, so that each
# 8-byte group of the memcomparable encoding has enough of it.
VALUE = b"k3Vq9xZw" + b"zq" * 12
DATABASE, TABLE, INDEX = (f"{head}{'xj' * 16}" for head in ("d7wq4kzv", "t5xk8qzj", "i2jv6wqx"))
_PIECES = (
    *(mark[:8] for mark in (VALUE, DATABASE.encode(), TABLE.encode(), INDEX.encode())),
    *(b"zqzqzq", b"qzqzqz", b"xjxjxj", b"jxjxjx"),
)
# An SST file that is not encrypted has user data, whatever its compression.
_SST_MAGIC = (0x88E241B785F4CFF7).to_bytes(8, "little")
_COMPRESSED = re.compile(rb"\x28\xb5\x2f\xfd|\x1f\x8b\x08|\x78[\x01\x5e\x9c\xda]")


def needles(keys: Iterable[bytes] = (), checksums: Iterable[int] = ()) -> set[bytes]:
    """Return all spellings of the marks, of the SHA-256 of `keys`, and of 64-bit `checksums`."""
    digests = (hashlib.sha256(key).digest()[:12] for key in keys)
    found = {_SST_MAGIC, *(each for piece in (*_PIECES, *digests) for each in _spellings(piece))}
    for checksum in checksums:
        found |= {b"%d" % checksum, *_spellings(checksum.to_bytes(8, "big"))}
    return found


def leaks_in(folder: Path, wanted: set[bytes]) -> list[tuple[str, bytes]]:
    """Return each file in `folder` whose name or content has one of `wanted`, with an excerpt."""
    found = []
    for path in sorted(folder.rglob("*")):
        name, stored = str(path.relative_to(folder)), b""
        with suppress(FileNotFoundError, IsADirectoryError):
            stored = b"" if path.is_symlink() else path.read_bytes()
        for data in (name.encode(), stored, *_decompressed(stored)):
            if (at := next((data.find(each) for each in wanted if each in data), None)) is not None:
                found.append((name, data[max(0, at - 80) : at + 40]))
    return found


def _spellings(piece: bytes) -> Iterator[bytes]:
    yield from (piece, piece.hex().encode(), piece.hex().upper().encode())
    for escape in (b"\\x%02x", b"\\x%02X", b"\\%03o"):
        yield b"".join(escape % byte for byte in piece)
    for start in range(3):
        if len(part := piece[start:]) >= 6:
            yield base64.b64encode(part[: len(part) // 3 * 3])


def _decompressed(data: bytes) -> Iterator[bytes]:
    """Yield the content of each zstd, gzip and zlib stream that starts anywhere in `data`."""
    for found in _COMPRESSED.finditer(data):
        with suppress(zlib.error, zstandard.ZstdError):
            if len(found[0]) == 4:
                yield zstandard.ZstdDecompressor().decompressobj().decompress(data[found.start() :])
            else:
                yield zlib.decompressobj(32 + zlib.MAX_WBITS).decompress(data[found.start() :])
