"""Read the records that survive in a corrupt SST file of a backup, and locate those that do not.

    damage                              what is read
    data blocks                         all other blocks
    index, footer, or a truncated file  the blocks from the start, up to the first unreadable one
    a missing or replaced file          nothing

A lost range lies between the two surviving keys around it, or extends to the file's bound.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from bkctl.errors import BkctlError, CorruptionError, ReadError, StorageError, seen_from
from bkctl.keys import KeyRange
from bkctl.mvcc.check.entry_bounds import EntryBounds
from bkctl.mvcc.format.keys import MAX_TS, split_versioned
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.lost_keys import Loss
from bkctl.sst.check.salvage import find_damage
from bkctl.sst.check.unindexed import leading_records
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.read.reader import SstReader
from bkctl.storage.base import NotFoundError, RandomReader, UnavailableError, UnreadableFileError

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_CHUNK = 1 << 20
Record = tuple[bytes, bytes]


class _ReadRefusedError(BkctlError):
    """The storage is unreachable or denies a read, so the file must not be treated as corrupt."""

    kind = StorageError.kind


class _StoredFile(RandomReader):
    """Wraps a backup file's reader, so that unavailable storage is not mistaken for lost data."""

    def __init__(self, reader: RandomReader) -> None:
        self._reader = reader

    @property
    def size(self) -> int:
        """The file's length in bytes."""
        return self._reader.size

    def read_at(self, offset: int, length: int) -> bytes:
        """Return `length` bytes at `offset`; raise _ReadRefusedError if they are unavailable."""
        try:
            return self._reader.read_at(offset, length)
        except UnreadableFileError:
            raise
        except (UnavailableError, ReadError) as e:
            raise _ReadRefusedError(str(e)) from None


def describe_damage(backup_dir: BackupDir, file: BackupFile, cipher: Cipher | None) -> str:
    """Read a backup file, and describe its corruption; return "" if it is intact.

    Raise StorageError if the file exists but cannot be opened, and BkctlError if the storage
    denies reading it or cannot be reached.
    """
    try:
        stored = backup_dir.open_file(file.name)
    except NotFoundError:
        return "the file is missing"
    with stored:
        if file.size and stored.size != file.size:
            return f"the file has {stored.size} bytes, but backupmeta records {file.size}"
        try:
            if not file.sha256:
                found = find_damage(plain_reader(_StoredFile(stored), file, cipher), file.name, b"")
                return "the file has corrupt blocks" if found else ""
            digest = hashlib.sha256()
            for offset in range(0, stored.size, _CHUNK):
                digest.update(_StoredFile(stored).read_at(offset, _CHUNK))
        except (CorruptionError, StorageError) as e:
            return seen_from(e, file.name)
    return "" if digest.digest() == file.sha256 else "the file's SHA-256 does not match backupmeta"


class SurvivingRecords:
    """Reads the intact records of a corrupt backup file, and lists lost key ranges in `lost`."""

    def __init__(
        self, backup_dir: BackupDir, file: BackupFile, damage: str, *, has_plain_keys: bool
    ) -> None:
        """Prepare to read `file`, for which `describe_damage` returned `damage`."""
        self._backup_dir, self._file, self._is_plain = backup_dir, file, has_plain_keys
        self._name = f"{backup_dir.name}/{file.name}"
        self._damage = f"{self._name}: {damage}"
        self.lost: list[Loss] = []

    def read(self, cipher: Cipher | None, expected: int) -> Iterator[Record]:
        """Yield the surviving (data key, value) records in order.

        `expected` is the number of records according to backupmeta. It shows whether a file
        without a usable index was read to its end.
        """
        keys = self._file.keys
        last_key, reason = b"", ""
        for found in self._records_and_gaps(cipher, expected):
            if isinstance(found, str):
                reason = reason or found
                continue
            if reason:
                self._lose(last_key, self._raw_key(found[0]), reason)
            last_key, reason = found[0], ""
            yield found
        if reason:
            self._lose(last_key, keys.end_key, reason)

    def _lose(self, last_key: bytes, end: bytes, reason: str) -> None:
        start = self._raw_key(last_key) + b"\0" if last_key else self._file.start_key
        self.lost.append(Loss(KeyRange(start, end), reason))

    def _raw_key(self, data_key: bytes) -> bytes:
        return data_key[1:] if self._is_plain else split_versioned(data_key)[0]

    def _records_and_gaps(self, cipher: Cipher | None, expected: int) -> Iterator[Record | str]:
        """Yield the file's readable records, and an error message for each unreadable section."""
        try:
            stored = self._backup_dir.open_file(self._file.name)
        except NotFoundError:
            yield self._damage
            return
        with stored:
            reader = plain_reader(_StoredFile(stored), self._file, cipher)
            try:
                damage = find_damage(reader, self._name, b"")
                sst = SstReader(reader, self._name)
                sst.check_values_only()
            except (CorruptionError, StorageError):
                yield from self._without_index(reader, expected)
                return
            is_valid = not (damage or sst.footer.flaws)
            # A file that now matches backupmeta had only a temporary read error.
            if self._file.size not in (0, reader.size) or (
                is_valid and describe_damage(self._backup_dir, self._file, cipher)
            ):
                yield f"{self._damage}; it is a valid SST file, but not the one that was backed up"
                return
            corrupt = {block.handle: block.what for block in damage.blocks}
            for handle in sst.blocks():
                if handle in corrupt:
                    yield corrupt[handle]
                else:
                    yield from zip(*sst.read_entries(handle, ahead=not corrupt), strict=True)

    def _without_index(self, reader: SstSource, expected: int) -> Iterator[Record | str]:
        keys, count = self._file.keys, 0
        bounds = EntryBounds(keys.start_key, keys.end_key, 0, MAX_TS, self._is_plain)
        lower, upper = bounds.lower(), bounds.upper()
        try:
            for record in leading_records(reader):
                if not lower <= record[0] < upper:
                    break
                count += 1
                yield record
        except CorruptionError:
            pass  # A chunk fails authentication, so the count below falls short.
        except StorageError as e:
            yield str(e)
            return
        if not count or count != expected:
            yield f"{self._damage}, and its index cannot be read"
