"""Decrypt the backup metadata that br writes with `--crypter.method`.

    backupmeta            IV (16 bytes) | AES-CTR of the BackupMeta message
    backupmeta.KIND.N     AES-CTR of a MetaFile; its entry in the index has the IV, and the SHA-256
                          of the plaintext

Nothing marks backupmeta as encrypted. br always starts the message with the cluster ID and the
cluster version, which identifies the right key. For bkctl's own, see `authenticated_meta`.
"""

from __future__ import annotations

import hashlib
import re
from functools import lru_cache
from typing import TYPE_CHECKING

from bkctl.codec.encryption.iv import IV_SIZE
from bkctl.codec.stream import CHUNK, ReadAt
from bkctl.errors import CorruptionError, UsageError
from bkctl.storage.stored import StoredObject

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_HEAD_SIZE = 32
# Field 1 with a varint, then field 2 with the start of a short text.
_BR_HEAD = re.compile(rb"\x08[\x80-\xff]{0,9}[\x00-\x7f]\x12[\x04-\x7f][ -~]{4}")


class EncryptedMetaError(UsageError):
    """The backup's metadata is encrypted, and the key is missing or wrong."""


def key_error(backup_location: str, *, has_key: bool) -> EncryptedMetaError:
    """Return the error to raise if a backup's metadata cannot be decrypted.

    `has_key` says whether the user specified an encryption key.
    """
    return EncryptedMetaError(f"{backup_location} is {key_problem(has_key=has_key)}")


def key_problem(*, has_key: bool) -> str:
    """Return the words that follow "backup X is" in an error about a br encryption key.

    `has_key` is True if the user specified a wrong key, and False if the user specified none.
    """
    if has_key:
        return "encrypted by br with a different key or method; check --crypter.method and the key"
    return "encrypted by br; specify --crypter.method and --crypter.key-file to read it"


def starts_as_plaintext(stored: StoredObject) -> bool:
    """Return whether the data starts with the header of an unencrypted br backupmeta file."""
    head = stored.part(0, stored.size).take(min(stored.size, _HEAD_SIZE))
    return _BR_HEAD.match(head) is not None


def decrypt_meta(stored: StoredObject, cipher: Cipher | None) -> StoredObject:
    """Decrypt a backupmeta file that br encrypted.

    Return `stored` unchanged if there is no `cipher`, or if decryption does not yield a valid
    header.
    """
    if cipher is None or stored.size <= IV_SIZE:
        return stored
    iv = stored.part(0, IV_SIZE).take(IV_SIZE)
    plaintext = decrypt_object(stored, cipher, iv, IV_SIZE)
    return plaintext if starts_as_plaintext(plaintext) else stored


def decrypt_object(stored: StoredObject, cipher: Cipher, iv: bytes, start: int = 0) -> StoredObject:
    """Decrypt a metadata file that br encrypted, skipping its first `start` bytes.

    `iv` must have 16 bytes, and no mark.
    """

    def read_at(offset: int, length: int) -> bytes:
        return cipher.at(iv, offset).update(stored.read_at(start + offset, length))

    return StoredObject(read_at, stored.size - start)


def unchanging(read_at: ReadAt, size: int, where: str) -> ReadAt:
    """Return a reader that raises CorruptionError if a second read of any byte differs.

    A large file can thus be checked first and parsed afterwards, without being kept in memory.
    """
    digests: dict[int, bytes] = {}

    @lru_cache(maxsize=2)
    def chunk(number: int) -> bytes:
        data = read_at(number * CHUNK, min(CHUNK, size - number * CHUNK))
        digest = hashlib.sha256(data).digest()
        if digests.setdefault(number, digest) != digest:
            raise CorruptionError(f"{where}: the file changed while it was being read")
        return data

    def read(offset: int, length: int) -> bytes:
        end = min(size, offset + length)
        return b"".join(
            chunk(number)[max(0, offset - number * CHUNK) : end - number * CHUNK]
            for number in range(offset // CHUNK, -(-end // CHUNK))
        )

    return read
