"""Encrypt and authenticate the backupmeta of an encrypted backup, and check it.

    IV, which starts with the mark | AES-CTR of:
        ddls        a label, and the HMAC-SHA256 of the IV and of all plaintext after this field
        ddls        the IV and the hashes of backupmeta.report, and the run's backup.lock
        ddls        the chunk tags of the files that the message itself lists
        the BackupMeta message

Of a field that occurs several times, protobuf keeps the last value. The message has its own `ddls`,
so br ignores the first three. New fields would not do: recent versions of br refuse them.
"""

from __future__ import annotations

import hmac
import os
from enum import Enum
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.encryption.iv import IV_SIZE, META_MARK
from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError
from bkctl.repository.backupmeta.encrypted_meta import unchanging
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.storage.stored import StoredObject

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_LABEL = b"bkctl format 11"
_HASH_SIZE = 32


def _field(value: bytes) -> bytes:
    return bytes(backup_pb2.BackupMeta(ddls=value).SerializeToString())


_START = _field(_LABEL + bytes(_HASH_SIZE))[:-_HASH_SIZE]


class Trust(Enum):
    """What is known about the origin of a backup's metadata, as it was read."""

    AUTHENTICATED = "authenticated"
    PUBLIC = "public"
    """Without the key, only the public files of an encrypted backup were read."""
    UNAUTHENTICATED = "unauthenticated"
    """The backup has no HMAC: it is plaintext, br's, or an earlier release's."""


class ForgedError(CorruptionError):
    """The metadata of an encrypted backup is not what a holder of the key has written."""


class Attachments(Struct, frozen=True):
    """What the HMAC covers besides the BackupMeta message.

    The hashes are those of the report's plaintext, and of its head alone.
    """

    report_iv: bytes
    report_sha256: bytes
    head_sha256: bytes
    claim: bytes


class Authentic(Struct, frozen=True):
    """The parts of a backupmeta whose HMAC is valid, and the SHA-256 of the stored file."""

    message: StoredObject
    attached: Attachments
    tags: StoredObject
    sha256: bytes

    def with_chunk_tags(self, meta: BackupMeta) -> BackupMeta:
        """Return the parsed `message` with the chunk tags that were moved out of it."""
        moved = backup_pb2.BackupMeta.FromString(self.tags.read_at(0, self.tags.size))
        tags = {file.name: file.chunk_tags for file in moved.files}
        files = (replace(e, chunk_tags=tags.get(e.name, e.chunk_tags)) for e in meta.files)
        return replace(meta, files=tuple(files))


def has_mark(stored: StoredObject) -> bool:
    """Return whether a backupmeta must have a valid HMAC."""
    return stored.read_at(0, len(META_MARK)) == META_MARK


def encrypt_meta(message: bytes, attached: Attachments, cipher: Cipher) -> bytes:
    """Return the stored form of the encoded BackupMeta `message`."""
    iv = META_MARK + os.urandom(IV_SIZE - len(META_MARK))
    hashes = attached.report_sha256 + attached.head_sha256
    second = _field(attached.report_iv + hashes + attached.claim)
    message, tags = _split_off_tags(message)
    mac = cipher.mac()
    for part in (iv, second, third := _field(tags), message):
        mac.update(part)
    context = cipher.meta_at(iv, 0)
    return b"".join((iv, *map(context.update, (_START, mac.digest(), second, third, message))))


def _split_off_tags(encoded: bytes) -> tuple[bytes, bytes]:
    message = backup_pb2.BackupMeta.FromString(encoded)
    tags = backup_pb2.BackupMeta(version=1)  # An empty field would not be written.
    for file in (*message.files, *message.raw_range_index.data_files):
        tags.files.add(name=file.name, chunk_tags=file.chunk_tags)
        file.ClearField("chunk_tags")
    return message.SerializeToString(deterministic=True), tags.SerializeToString()


def has_label(stored: StoredObject, cipher: Cipher) -> bool:
    """Return whether a marked backupmeta starts as it does if `cipher` has its key."""
    data = stored.read_at(0, IV_SIZE + len(_START))
    iv, start = data[:IV_SIZE], data[IV_SIZE:]
    return bool(start) and cipher.meta_at(iv, 0).update(start) == _START


def authenticate(stored: StoredObject, cipher: Cipher, where: str) -> Authentic | None:
    """Return the parts of a marked backupmeta, or None if its HMAC is wrong.

    Reads of the message raise CorruptionError if the storage returns other bytes than it did here.
    """
    start = IV_SIZE + len(_START) + _HASH_SIZE
    fixed = StoredObject(unchanging(stored.read_at, stored.size, where), stored.size)
    if stored.size < start or not has_label(fixed, cipher):
        return None
    iv = fixed.stream().take(IV_SIZE)
    context, mac = cipher.meta_at(iv, 0), cipher.mac()
    recorded = context.update(fixed.stream().take(start - IV_SIZE))[len(_START) :]
    mac.update(iv)
    while chunk := fixed.stream().peek():
        mac.update(context.update(chunk))
        fixed.stream().skip(len(chunk))
    if not hmac.compare_digest(mac.digest(), recorded):
        return None

    def read_at(offset: int, length: int) -> bytes:
        at = start + offset
        return cipher.meta_at(iv, at - IV_SIZE).update(fixed.read_at(at, length))

    rest = StoredObject(read_at, stored.size - start)
    stream = rest.stream()
    stream.skip(1)  # the field's tag
    end = stream.varint() + stream.position
    attached = Attachments(
        stream.take(IV_SIZE),
        stream.take(_HASH_SIZE),
        stream.take(_HASH_SIZE),
        stream.take(end - stream.position),
    )
    stream.skip(1)
    end = stream.varint() + stream.position

    def part(first: int, last: int) -> StoredObject:
        return StoredObject(lambda at, length: rest.read_at(first + at, length), last - first)

    return Authentic(part(end, rest.size), attached, part(stream.position, end), fixed.sha256())
