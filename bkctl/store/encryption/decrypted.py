"""Read a file that is encrypted at rest, decrypting it transparently.

The file is XORed with a counter-mode key stream that starts at the file's IV
(`bkctl.codec.encryption.cipher`), so it keeps its length and can be read at any offset.
"""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct

from bkctl.codec.encryption.cipher import IV_SIZE, Cipher
from bkctl.errors import CorruptionError
from bkctl.process.files.reads import retried_pread
from bkctl.sst.format.file_reader import FileReader, Pread


class FileKey(Struct, frozen=True):
    """The cipher and IV of an encrypted file; its repr never shows the key."""

    cipher: Cipher
    iv: bytes

    def __post_init__(self) -> None:
        if len(self.iv) != IV_SIZE:
            raise CorruptionError(
                "the encryption metadata is corrupt: the file's initialization vector (IV) has "
                f"{len(self.iv)} bytes, not {IV_SIZE}"
            )

    def crypt(self, data: bytes, offset: int) -> bytes:
        """Decrypt or encrypt `data`, which is located at `offset` in the file."""
        return self.cipher.at(self.iv, offset).update(data)


class DecryptedFile(FileReader):
    """A FileReader that decrypts an encrypted file as it reads."""

    def __init__(self, path: Path, key: FileKey, pread: Pread = retried_pread) -> None:
        """Open `path` to read it with `pread`; raise StorageError on failure."""
        super().__init__(path, pread)
        self._key = key

    def read_at(self, offset: int, length: int) -> bytes:
        return self._key.crypt(super().read_at(offset, length), offset)
