"""Decrypt the backup metadata that br writes with `--crypter.method`.

    backupmeta            IV (16 bytes) | AES-CTR of the BackupMeta message
    backupmeta.KIND.N     AES-CTR of a MetaFile; its entry in the index has the IV, and the SHA-256
                          of the plaintext

Nothing marks backupmeta as encrypted. br always starts the message with the cluster ID and the
cluster version, which identifies the right key. bkctl's own backupmeta is never encrypted.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from bkctl.errors import UsageError
from bkctl.storage.stored import StoredObject

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

IV_SIZE = 16
_HEAD_SIZE = 32
# Field 1 with a varint, then field 2 with the start of a short text.
_BR_HEAD = re.compile(rb"\x08[\x80-\xff]{0,9}[\x00-\x7f]\x12[\x04-\x7f][ -~]{4}")


class EncryptedMetaError(UsageError):
    """br encrypted the backup's metadata, and the key is missing or wrong."""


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

    `iv` must have 16 bytes.
    """

    def read_at(offset: int, length: int) -> bytes:
        return cipher.at(iv, offset).update(stored.read_at(start + offset, length))

    return StoredObject(read_at, stored.size - start)
