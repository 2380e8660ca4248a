"""Decrypt stored files while they are read."""

from __future__ import annotations

from bkctl.codec.cipher import Cipher
from bkctl.storage.base import RandomReader


class DecryptingReader(RandomReader):
    """A reader that decrypts an encrypted file as it is read.

    Closing it also closes the underlying reader.
    """

    def __init__(self, stored: RandomReader, cipher: Cipher, iv: bytes) -> None:
        """Wrap the reader `stored` of an encrypted file. Raises ValueError if `iv` is invalid."""
        self._stored, self._cipher, self._iv = stored, cipher, iv
        cipher.at(iv, 0)

    @property
    def size(self) -> int:
        """The file's length in bytes, which is the same for plaintext and ciphertext."""
        return self._stored.size

    def read_at(self, offset: int, length: int) -> bytes:
        return self._cipher.at(self._iv, offset).update(self._stored.read_at(offset, length))

    def close(self) -> None:
        self._stored.close()
