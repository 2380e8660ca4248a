"""Encrypted files of a backup: telling them from plain ones, a wrong key from damage; reading them.

Each file's IV is in backupmeta (`cipher_iv`), its SHA-256 there is of the bytes as stored. TiKV
gives files an IV whether it encrypts them or not, so that of itself it says nothing.

    written by          cipher_iv   a file's end     so it is
    bkctl               yes         -                encrypted
    TiKV, without key   yes         an SST file's    plain
    TiKV, with a key    yes         another          encrypted, if the file is whole
"""

from __future__ import annotations

import hashlib
import heapq
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.backupmeta.br_compat import is_own
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.sst.format.footer import is_magic
from bkctl.storage.base import NotFoundError, RandomReader

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

OpenFile = Callable[[str], RandomReader]
"""Opens a backup's file by its name."""

_TAIL = 8
_TRIED_FILES = 3
_CHUNK = 1 << 20


def without_idle_ivs(open_file: OpenFile, meta: BackupMeta) -> BackupMeta:
    """The description with a `cipher_iv` only where a file is encrypted, as all else takes it.

    Where no file is there and whole, they count as plain: br encrypts backupmeta with them.
    """
    if is_own(meta.br_version):
        return meta
    with_iv = [file for file in meta.files if file.cipher_iv]
    if not with_iv or _are_encrypted(open_file, with_iv):
        return meta
    plain = (replace(file, cipher_iv=b"") if file.cipher_iv else file for file in meta.files)
    return replace(meta, files=tuple(plain))


def _are_encrypted(open_file: OpenFile, files: Iterable[BackupFile]) -> bool:
    for file in _smallest(files):
        try:
            with open_file(file.name) as reader:
                if ends_as_sst(reader):
                    return False
                if _sha256(reader) == file.sha256:
                    return True
        except (CorruptionError, NotFoundError):
            continue
    return False


def plain_reader(reader: RandomReader, file: BackupFile, cipher: Cipher | None) -> RandomReader:
    """A reader of what `file` holds, whether it is encrypted or not.

    Raises UsageError without a key, CorruptionError for an IV that is none.
    """
    if not file.cipher_iv:
        return reader
    if cipher is None:
        raise _no_key(file.name)
    from bkctl.storage.encrypted import DecryptingReader

    try:
        return DecryptingReader(reader, cipher, file.cipher_iv)
    except ValueError:
        raise CorruptionError(
            f"{file.name}: its cipher_iv in backupmeta has {len(file.cipher_iv)} bytes, not 16"
        ) from None


def check_key(
    where: str, open_file: OpenFile, files: Iterable[BackupFile], cipher: Cipher | None
) -> None:
    """Raise UsageError unless `cipher` can be the key of all the files that are encrypted.

    A file that is whole and does not decrypt to an SST file tells a wrong key; of damaged ones
    nothing is said here.
    """
    encrypted = [file for file in files if file.cipher_iv]
    if not encrypted:
        return
    if cipher is None:
        raise _no_key(where)
    for file in _smallest(encrypted):
        try:
            with open_file(file.name) as reader:
                if ends_as_sst(plain_reader(reader, file, cipher)):
                    return
                if _sha256(reader) == file.sha256:
                    raise UsageError(
                        f"{where}: {file.name} is whole, but is no SST file when "
                        "decrypted: the key or the method is wrong; check --crypter.method and "
                        "--crypter.key"
                    )
        except (CorruptionError, NotFoundError):
            continue


def _smallest(files: Iterable[BackupFile]) -> list[BackupFile]:
    """Those that are tried: the least that there is to read."""
    return heapq.nsmallest(_TRIED_FILES, files, key=lambda file: file.size)


def ends_as_sst(reader: RandomReader) -> bool:
    """Return whether a file ends with the magic number of an unencrypted SST file."""
    return is_magic(reader.read_at(max(0, reader.size - _TAIL), _TAIL))


def _sha256(reader: RandomReader) -> bytes:
    digest = hashlib.sha256()
    for offset in range(0, reader.size, _CHUNK):
        digest.update(reader.read_at(offset, _CHUNK))
    return digest.digest()


def _no_key(where: str) -> UsageError:
    return UsageError(
        f"{where} is encrypted; give its key with --crypter.method and --crypter.key or "
        "--crypter.key-file"
    )
