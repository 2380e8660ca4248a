"""Authenticate each 64 KiB of an encrypted SST file, so that any part can be read on its own.

A chunk's tag is the GMAC (AES-GCM without a message) of its stored bytes. The key is derived from
the backup's key and the file's random IV, and the nonce is the chunk's number.

    the file         | data blocks | index | properties, with the first tags | footer |
    its `chunk_tags` | offset of the first tags (8) | the other tags (16 each) |

The file's entry in backupmeta has only the last few tags, so backupmeta does not grow with the
data. The tags in the file need no protection, because nobody can compute one without the key.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

CHUNK = 64 << 10
_TAG_SIZE, _OFFSET_SIZE, _NONCE_SIZE = 16, 8, 12
_LEAST_IN_FILE = 8
_LABEL = b"bkctl chunk key"


def _gmac(cipher: Cipher, iv: bytes) -> Callable[[int, memoryview], bytes]:
    """Return the function that computes the tag of a file's chunk from its number and bytes."""
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    gcm = AESGCM(hmac.digest(cipher.key, _LABEL + iv, "sha256"))
    return lambda number, chunk: gcm.encrypt(number.to_bytes(_NONCE_SIZE, "big"), b"", chunk)


class TagWriter:
    """Computes the tags of a file from its stored bytes, which are added in order."""

    def __init__(self, cipher: Cipher, iv: bytes) -> None:
        self._tag = _gmac(cipher, iv)
        self._tags, self._chunk, self._count = bytearray(), bytearray(), 0

    def add(self, stored: bytes) -> None:
        """Add the next bytes of the file."""
        rest = memoryview(stored)
        while rest:
            part, rest = rest[: CHUNK - len(self._chunk)], rest[CHUNK - len(self._chunk) :]
            if len(part) < CHUNK:
                self._chunk += part
                if len(self._chunk) < CHUNK:
                    return
                part, self._chunk = memoryview(self._chunk), bytearray()
            self._tags += self._tag(self._count, part)
            self._count += 1

    def take_first(self) -> bytes:
        """Return the tags so far, which the caller puts into the file; b"" if they are few."""
        if self._count < _LEAST_IN_FILE:
            return b""
        first, self._tags = bytes(self._tags), bytearray()
        return first

    def finish(self, offset: int) -> bytes:
        """Return the `chunk_tags` of the file, which has the result of `take_first` at `offset`."""
        last = self._tag(self._count, memoryview(self._chunk)) if self._chunk else b""
        return offset.to_bytes(_OFFSET_SIZE, "big") + self._tags + last


class TagCheck:
    """Checks the chunks of a file of `size` bytes, whose plaintext `read_at` returns unchecked."""

    def __init__(
        self,
        cipher: Cipher,
        iv: bytes,
        size: int,
        chunk_tags: bytes,
        read_at: Callable[[int, int], bytes],
    ) -> None:
        self._tag, self._read_at = _gmac(cipher, iv), read_at
        self._offset = int.from_bytes(chunk_tags[:_OFFSET_SIZE], "big")
        self._last = chunk_tags[_OFFSET_SIZE:]
        self._in_file = -(-size // CHUNK) - len(self._last) // _TAG_SIZE
        self._first: bytes | None = None

    def passes(self, number: int, chunk: memoryview) -> bool:
        """Return whether `chunk` has the bytes that were stored as the chunk with this `number`."""
        if number >= self._in_file:
            tags, at = self._last, (number - self._in_file) * _TAG_SIZE
        else:
            if self._first is None:
                self._first = self._read_at(self._offset, self._in_file * _TAG_SIZE)
            tags, at = self._first, number * _TAG_SIZE
        return hmac.compare_digest(self._tag(number, chunk), tags[at : at + _TAG_SIZE])
