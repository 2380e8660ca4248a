"""Read and write the repository's cache, which spares commands most of their downloads.

    .bkctl-cache/
      backups/<name>/
        summary          what the catalog takes from backupmeta and report.json (`summary`)
        link             the key ranges that the backup covers (`bkctl.repository.read.base_chain`)
        index, files     its SST files, searchable by key (`bkctl.repository.read.file_index`)
      lists/<series>/    the key lists of the newest backup (`bkctl.mvcc.scan.changed_files`)

    an entry             | checksum (16) | compressed MessagePack |
    with a key           the same MessagePack, sealed with the storage's `meta_cipher`

No restore needs the cache. An entry that is missing, unreadable, corrupt or stale is a miss, and a
failed write only causes a later miss. The checksum is keyed with the fingerprint of the backup's
metadata, so an entry never describes another backup of the same name, or rewritten metadata.
A sealed entry is bound in the same way. With a key, an entry that is not sealed is a miss.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Collection
from contextlib import suppress
from hashlib import blake2b
from typing import TYPE_CHECKING

import msgspec

from bkctl.errors import StorageError
from bkctl.keys import KeyRange
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report_file import FORMAT
from bkctl.repository.backupmeta.names import CACHE_FOLDER, REPORT_NAME
from bkctl.storage.base import NotFoundError, ObjectInfo, Storage

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


_BACKUPS, _LISTS = f"{CACHE_FOLDER}/backups", f"{CACHE_FOLDER}/lists"
# A change of what any entry means needs a new value, so that each release ignores the other's.
_FORMAT = b"bkctl cache 4"
# Smaller metadata is as quick to read as its cache entries.
_MIN_METADATA_BYTES = 10 << 10
_MAX_ENTRY_BYTES = 64 << 20
_CHECKSUM_SIZE = 16
# The end of a report has its own SHA-256, or that of backupmeta.
_TAIL_BYTES = 128


def fingerprint_of(backup_dir: BackupDir, meta: ObjectInfo, claim: bytes) -> bytes:
    """Return a hash that changes if a backup's metadata is rewritten, or b"" to bypass the cache.

    This reads the last bytes of both files, and so raises StorageError if one has been archived.
    """
    storage = backup_dir.storage
    report = storage.stat(backup_dir.object_name(REPORT_NAME))
    is_at_root = not backup_dir.object_name("")
    if is_at_root or report is None or meta.size + report.size < _MIN_METADATA_BYTES:
        return b""
    # The entries of a later release must not hide that a backup is too new for this one.
    digest = blake2b(claim, digest_size=_CHECKSUM_SIZE, salt=b"%d" % FORMAT)
    for info in (meta, report):
        digest.update(f"{info.name} {info.size} {info.modified}".encode())
        try:
            with storage.open_end(info.name, _TAIL_BYTES, info.size) as reader:
                digest.update(reader.read_at(max(0, info.size - _TAIL_BYTES), _TAIL_BYTES))
        except NotFoundError:
            return b""  # The backup is being deleted.
    return digest.digest()


def entry_name(backup_name: str, kind: str) -> str:
    """Return the object name of one of a backup's cache entries."""
    return f"{_BACKUPS}/{backup_name}/{kind}"


def encode_entry(value: object, key: bytes, cipher: Cipher | None) -> bytes:
    """Serialize `value`, so that `decode_entry` accepts it only with this `key` and `cipher`."""
    data = zlib.compress(msgspec.msgpack.encode(value), 1)
    return cipher.seal(data, _context(key, cipher)) if cipher else _checksum(data, key) + data


def decode_entry[T](entry: bytes, key: bytes, cipher: Cipher | None, wanted: type[T]) -> T | None:
    """Parse the result of `encode_entry`; return None if it is corrupt or has another key."""
    data = cipher.unseal(entry, _context(key, cipher)) if cipher else entry[_CHECKSUM_SIZE:]
    if data is None or not (cipher or entry[:_CHECKSUM_SIZE] == _checksum(data, key)):
        return None
    try:
        plain = zlib.decompressobj().decompress(data, _MAX_ENTRY_BYTES)
        return msgspec.msgpack.decode(plain, type=wanted, dec_hook=lambda _, value: value)
    except (zlib.error, msgspec.DecodeError):
        return None


def _context(key: bytes, cipher: Cipher) -> bytes:
    """Return what binds an entry to all of the user's keys, on which its content depends."""
    return _FORMAT + key + ("".join(cipher.check_values).encode() if cipher.others else b"")


def read_entry[T](storage: Storage, name: str, fingerprint: bytes, wanted: type[T]) -> T | None:
    """Return the value of the cache entry `name`, or None on a miss."""
    if fingerprint:
        with suppress(StorageError):
            entry = storage.read(name, _MAX_ENTRY_BYTES)
            return decode_entry(entry, fingerprint, storage.meta_cipher, wanted)
    return None


def write_entry(storage: Storage, name: str, fingerprint: bytes, value: object) -> bool:
    """Store `value` as the cache entry `name` if possible, and return whether it was stored."""
    if not fingerprint:
        return False
    return write_object(storage, name, encode_entry(value, fingerprint, storage.meta_cipher))


def write_object(storage: Storage, name: str, data: bytes) -> bool:
    """Write an object of the cache if possible, and return whether it was written."""
    try:
        storage.write(name, data)
    except StorageError:
        return False
    return True


def lists_folder(
    cluster_id: int,
    store_id: int,
    window: KeyRange | None,
    tables: str,
    key_check: str,
    series_id: str = "",
) -> str:
    """Return the directory for the key lists of a series of backups of the same data.

    For encrypted backups, the opaque `series_id` of their public report replaces `window` and
    `tables`. The name then reveals neither, and `prune` finds it without the key.
    """
    scope = (series_id,) if key_check else (window, tables)
    series = msgspec.msgpack.encode((cluster_id, store_id, *scope, key_check))
    return f"{_LISTS}/{blake2b(series, digest_size=8).hexdigest()}"


def new_lists_id(end_ts: int) -> bytes:
    """Return a unique ID for an object of key lists, whose name is that ID in hexadecimal."""
    return end_ts.to_bytes(8, "big") + os.urandom(6)


def remove_old_lists(storage: Storage, folder: str, end_ts: int, used: Collection[bytes]) -> None:
    """Delete a series' key lists, except for the `used` IDs and those of later backups."""
    kept, later = {f"{folder}/{each.hex()}" for each in used}, f"{folder}/{end_ts + 1:016x}"
    with suppress(StorageError):
        names = [info.name for info in storage.list(folder)]
        storage.delete_all(name for name in names if name < later and name not in kept)


def remove_unused(storage: Storage, backups: Collection[str], series: Collection[str]) -> None:
    """Delete everything from the cache except for the named `backups`, and the `series` folders."""
    kept = {*series, *(f"{_BACKUPS}/{name}" for name in backups)}
    for parent in (_BACKUPS, _LISTS):
        for folder in {f"{parent}/{name}" for name in storage.list_folders(parent)} - kept:
            storage.delete_all([info.name for info in storage.list(folder)])


def _checksum(data: bytes, key: bytes) -> bytes:
    return blake2b(data, digest_size=_CHECKSUM_SIZE, key=key, person=_FORMAT).digest()
