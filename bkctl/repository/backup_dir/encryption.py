"""Detect and read encrypted backup files, and distinguish a wrong key from corruption.

backupmeta has each file's IV (`cipher_iv`) and the SHA-256 of its stored bytes. TiKV assigns an IV
even to unencrypted files, so an IV alone does not prove encryption.

    written by          cipher_iv   file ends with     conclusion
    bkctl               yes         -                  encrypted
    TiKV, without key   yes         SST magic number   plaintext
    TiKV, with a key    yes         other bytes        encrypted, if its SHA-256 matches
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.encryption.chunk_tags import CHUNK, TagCheck
from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.backup_dir.hashing_reader import HashingReader
from bkctl.repository.backupmeta.br_compat import is_own
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.sst.format.footer import is_magic
from bkctl.storage.base import NotFoundError, RandomReader, UnreadableFileError, end_to_fetch

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

OpenFile = Callable[[str], RandomReader]
"""Opens a backup's file by its name."""

_TAIL, _IV_SIZE = 8, 16
_TRIED_FILES = 3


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


class AuthenticatingReader(RandomReader):
    """A reader that decrypts only bytes that pass their tags, and otherwise raises CorruptionError.

    It keeps one chunk, so that adjacent reads do not fetch it again. Closing it also closes the
    underlying reader.
    """

    def __init__(self, stored: RandomReader, cipher: Cipher, file: BackupFile) -> None:
        """Wrap the reader `stored` of `file`. Raises ValueError if the file's IV is invalid."""
        self._stored, self._cipher, self._file = stored, cipher, file
        unchecked = DecryptingReader(stored, cipher, file.cipher_iv).read_at
        self._check = TagCheck(cipher, file.cipher_iv, file.size, file.chunk_tags, unchecked)
        self._kept = -1, b""

    @property
    def size(self) -> int:
        """The length that the file was written with, so that it cannot be given another end."""
        return self._file.size

    def read_at(self, offset: int, length: int) -> bytes:
        stop = offset + self._available(offset, length)
        if stop == offset:
            return b""
        start, end = stored_extent(self._file, offset, stop)
        at, kept = self._kept
        if start <= at < end:
            parts = [self._checked(start, at), kept, self._checked(at + len(kept), end)]
        else:
            parts = [self._checked(start, end)]
        parts = [each for each in parts if each]
        if not kept and end == self.size:  # The first read is followed by the index before it.
            self._kept = start, parts[0][:CHUNK]
        else:
            last = parts[-1][-(end % CHUNK or CHUNK) :]
            self._kept = end - len(last), last
        decrypt, plain = self._cipher.at(self._file.cipher_iv, offset).update, []
        for part in parts:
            plain.append(decrypt(memoryview(part)[max(0, offset - start) : stop - start]))
            start += len(part)
        return b"".join(plain)

    def _checked(self, start: int, stop: int) -> bytes:
        data = self._stored.read_at(start, stop - start) if start < stop else b""
        for at in range(start, stop, CHUNK):
            chunk = memoryview(data)[at - start : at - start + CHUNK]
            if not self._check.passes(at // CHUNK, chunk):
                raise CorruptionError(
                    f"the file is corrupt or was altered: its bytes from {at} to "
                    f"{min(at + CHUNK, stop)} fail authentication"
                )
        return data

    def close(self) -> None:
        self._stored.close()


def stored_extent(file: BackupFile, start: int, stop: int) -> tuple[int, int]:
    """Return the range of bytes that `plain_reader` fetches for a read of `[start, stop)`."""
    if not file.chunk_tags or start >= stop:
        return start, stop
    return start - start % CHUNK, min(stop + -stop % CHUNK, file.size)


def stored_end(file: BackupFile, whole: int) -> int:
    """Return how many last bytes to fetch when a file is opened, as `end_to_fetch` does."""
    end = end_to_fetch(file.size, whole)
    start = max(0, file.size - end)
    return end + start - stored_extent(file, start, file.size)[0]


def without_unused_ivs(open_file: OpenFile, meta: BackupMeta) -> BackupMeta:
    """Clear the encryption IVs that TiKV recorded for SST files that it did not encrypt.

    Return the corrected metadata. The SST files are opened to test whether they are encrypted. If
    none is intact, they count as unencrypted, because br would have encrypted backupmeta too. The
    metadata of a backup that bkctl wrote is returned unchanged.
    """
    if is_own(meta.br_version):
        return meta
    with_iv = [file for file in meta.files if file.cipher_iv]
    if not with_iv or _are_encrypted(open_file, with_iv):
        return meta
    unencrypted = (replace(file, cipher_iv=b"") if file.cipher_iv else file for file in meta.files)
    return replace(meta, files=tuple(unencrypted))


def _are_encrypted(open_file: OpenFile, files: Iterable[BackupFile]) -> bool:
    for file in _smallest(files):
        try:
            with open_file(file.name) as reader:
                if ends_as_sst(reader):
                    return False
                if HashingReader(reader).digest() == file.sha256:
                    return True
        except (CorruptionError, NotFoundError, UnreadableFileError):
            continue
    return False


def plain_reader(reader: RandomReader, file: BackupFile, cipher: Cipher | None) -> RandomReader:
    """Wrap the reader of a backup's SST file so that it returns plaintext.

    `file` is the file's entry in backupmeta, which says whether it is encrypted. Raise UsageError
    if the file is encrypted and `cipher` is None, and CorruptionError if its IV is invalid. If the
    entry has chunk tags, a read of any altered byte raises CorruptionError.
    """
    if not file.cipher_iv:
        return reader
    if cipher is None:
        raise _no_key(file.name)
    cipher = cipher.of(file.key_check)
    try:
        if file.chunk_tags:
            return AuthenticatingReader(reader, cipher, file)
        return DecryptingReader(reader, cipher, file.cipher_iv)
    except ValueError:
        count = len(file.cipher_iv)
        what = "is reserved for metadata" if count == _IV_SIZE else f"has {count} bytes, not 16"
        raise CorruptionError(
            f"{file.name}: cannot decrypt the file, because the metadata is corrupt: its "
            f"cipher_iv in backupmeta {what}"
        ) from None


def check_key(
    where: str, open_file: OpenFile, files: Iterable[BackupFile], cipher: Cipher | None
) -> bool:
    """Raise UsageError if files are encrypted and `cipher` is missing or has the wrong key.

    The key is wrong if a file with a valid SHA-256 does not decrypt to an SST file. Corrupt files
    are ignored here. Return whether a file has proven the key right.
    """
    encrypted = [file for file in files if file.cipher_iv]
    if not encrypted:
        return False
    if cipher is None:
        raise _no_key(where)
    # The search must not give up, because a wrong key would make intact files look corrupt.
    for file in sorted(encrypted, key=lambda file: file.size):
        try:
            with open_file(file.name) as reader:
                if ends_as_sst(plain_reader(reader, replace(file, chunk_tags=b""), cipher)):
                    return True
                if HashingReader(reader).digest() == file.sha256:
                    raise UsageError(
                        f"{where}: cannot decrypt {file.name}: the key or the method is wrong "
                        f"(the file itself is intact), and {cipher.describe()}; check "
                        "--crypter.method and --crypter.key"
                    )
        except (CorruptionError, NotFoundError, UnreadableFileError):
            continue
    return False


def _smallest(files: Iterable[BackupFile]) -> list[BackupFile]:
    """Return the few smallest SST files, which are the cheapest to test for encryption."""
    return heapq.nsmallest(_TRIED_FILES, files, key=lambda file: file.size)


def ends_as_sst(reader: RandomReader) -> bool:
    """Return whether a file ends with the magic number of an unencrypted SST file."""
    return is_magic(reader.read_at(max(0, reader.size - _TAIL), _TAIL))


def _no_key(where: str) -> UsageError:
    return UsageError(
        f"{where} is encrypted; specify its key with --crypter.method and --crypter.key or "
        "--crypter.key-file"
    )
