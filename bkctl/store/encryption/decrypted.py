"""Reading an encrypted file as if it were plain.

A file's bytes are XORed with the cipher's stream in counter mode from its own IV on, whatever the
offset (`bkctl.codec.cipher`): it keeps its length, and can be read from anywhere.
"""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct

from bkctl.codec.cipher import IV_SIZE, Cipher
from bkctl.errors import CorruptionError
from bkctl.sst.format.file_reader import FileReader


class FileKey(Struct, frozen=True):
    """What a file is encrypted with; no representation shows the key."""

    cipher: Cipher
    iv: bytes

    def __post_init__(self) -> None:
        if len(self.iv) != IV_SIZE:
            raise CorruptionError(f"its IV has {len(self.iv)} bytes, not {IV_SIZE}")

    def crypt(self, data: bytes, offset: int) -> bytes:
        """Decrypt, or encrypt, what stands at `offset` of the file."""
        return self.cipher.at(self.iv, offset).update(data)


class DecryptedFile(FileReader):
    """The plain bytes of an encrypted file."""

    def __init__(self, path: Path, key: FileKey) -> None:
        """Open `path`; StorageError if that fails."""
        super().__init__(path)
        self._key = key

    def read_at(self, offset: int, length: int) -> bytes:
        return self._key.crypt(super().read_at(offset, length), offset)
