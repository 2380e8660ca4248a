"""Read and write checkpoints: records of the ranges that an unfinished backup has completed.

    <backup>/checkpoint/<sha256 of the record>.json
        {"ranges": [{"region_id", "epoch_version", "start_key", "end_key",
                     "files": [{"name", "sha256", "start_key", "end_key", "start_version",
                                "end_version", "crc64xor", "total_kvs", "total_bytes", "cf", "size",
                                "cipher_iv", "content"}],
                     "decided_locks": [{"key", "primary", "start_ts", "commit_ts"}],
                     "as_of": [counts], "unchanged": true, "content", "takes_all": true,
                     "newest_ts", "compared": true}]}

A record is written after the files of its ranges are saved, so a range is finished once its record
exists. Small ranges share a record. Keys, hashes and IVs are hexadecimal. Records are removed when
the backup is published. A per-store backup keeps its records in its own directory, with the state
of the Region replica that each range was read from (`as_of`). An `unchanged` range has no files,
because the base backup has its data.

An encrypted backup's records are sealed for its run, and named after a keyed digest.

An older form holds a single range without the "ranges" wrapper, in a file named after the SHA-256
of the range's raw start key. Such records are read and left unchanged. The run that wrote them may
have read the store without its Raft log.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator

from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.codec.text.json_struct import Count, Hex, decode, encode
from bkctl.mvcc.format.lock import DecidedLock
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.sealed_claim import RunSeal
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.backupmeta.names import CHECKPOINT_FOLDER
from bkctl.storage.base import Storage, is_valid_name, map_concurrently

_MAX_RECORD = 64 << 20
# Enough JSON values for the files of a 10 TiB range.
_MAX_VALUES = 1 << 20
# Ranges share a record up to this number of files.
_SHARED_FILES = 1024


class CheckpointRecord(Struct, frozen=True):
    """Identifies the checkpoint file from which a resumed backup read a finished key range.

    `ranges` is the number of key ranges in the file. `is_alone` is set for the older file format,
    which holds a single range.
    """

    name: str
    ranges: int
    is_alone: bool = False


class FinishedRange(Struct, frozen=True, omit_defaults=True):
    """A key range that a backup run has finished, with the SST files that were saved for it.

    - `start_key`, `end_key`: the range, as raw user keys with an exclusive end.
    - `takes_all`: the range does not depend on the base backup, even if it has no files.
    - `newest_ts`: the newest commit timestamp that the run had seen; 0 if none or unknown.
    - `is_compared`: a part of the range was compared with the base backups, key by key.
    - `record`: the checkpoint file that the range was read from. This field is not stored.
    """

    region_id: Count
    epoch_version: Count
    start_key: Hex
    end_key: Hex
    files: tuple[BackupFile, ...]
    decided_locks: tuple[DecidedLock, ...]
    as_of: tuple[Count, ...] = ()
    is_unchanged: bool = field(default=False, name="unchanged")
    content: Hex = b""
    takes_all: bool = False
    newest_ts: Count = 0
    record: CheckpointRecord | None = None
    is_compared: bool = field(default=False, name="compared")

    @property
    def is_in_full(self) -> bool:
        """Whether the range replaces the base backup's data, instead of adding changes to it.

        This can be planned, or found necessary while the range was compared with the base backup.
        """
        return self.takes_all or any(not file.start_version for file in self.files)


class _Ranges(Struct, frozen=True):
    ranges: tuple[FinishedRange, ...]


def run_seal(storage: Storage, backup_name: str) -> RunSeal | None:
    """Return what seals the working files of an unfinished backup, or None without a key."""
    if (cipher := storage.meta_cipher) is None:
        return None
    return RunSeal(cipher, BackupDir(storage, backup_name).read_claim())


def write_checkpoints(
    storage: Storage,
    backup_name: str,
    finished: Iterable[FinishedRange],
    folder: str = CHECKPOINT_FOLDER,
) -> set[str]:
    """Record finished key ranges in checkpoint files, so that the backup can be resumed.

    Return the object names of the files. Writing the same ranges again is harmless.
    """
    seal = run_seal(storage, backup_name)

    def write(ranges: list[FinishedRange]) -> str:
        data = encode(_Ranges(tuple(replace(each, record=None) for each in ranges)))
        name = f"{backup_name}/{folder}{_file_name(data, seal)}"
        storage.write(name, seal.seal(data, name) if seal else data)
        return name

    return set(map(write, _group_into_records(finished)))


def _group_into_records(finished: Iterable[FinishedRange]) -> Iterator[list[FinishedRange]]:
    """Yield the finished key ranges in groups that each fit in one checkpoint file."""
    ranges: list[FinishedRange] = []
    files = 0
    for each in finished:
        if ranges and files + 1 + len(each.files) > _SHARED_FILES:
            yield ranges
            ranges, files = [], 0
        ranges.append(each)
        files += 1 + len(each.files)
    if ranges:
        yield ranges


def keep_checkpoints(
    storage: Storage,
    backup_name: str,
    kept: Iterable[FinishedRange],
    folder: str = CHECKPOINT_FOLDER,
) -> set[str]:
    """Return the names of the checkpoint files that a resumed backup must keep.

    `kept` are the already finished key ranges that the resumed backup reuses. If a checkpoint file
    also lists ranges that must be backed up again, its reusable ranges are written to a new file,
    whose name is returned instead.
    """
    by_record: dict[CheckpointRecord | None, list[FinishedRange]] = {}
    for each in kept:
        by_record.setdefault(each.record, []).append(each)
    names: set[str] = set()
    to_rewrite: list[FinishedRange] = []
    for record, own in by_record.items():
        if record is not None and record.ranges == len(own):
            names.add(record.name)
        else:
            to_rewrite += own
    return names | write_checkpoints(storage, backup_name, to_rewrite, folder)


def read_checkpoints(
    storage: Storage, backup_name: str, folder: str = CHECKPOINT_FOLDER
) -> list[FinishedRange]:
    """Read all checkpoints of a backup and return the finished ranges in key order.

    An invalid record is skipped, so its ranges are backed up again.
    """
    names = [info.name for info in storage.list(f"{backup_name}/{folder}")]
    seal = run_seal(storage, backup_name) if names else None
    records = map_concurrently(lambda name: _read(storage, name, seal), names)
    found = [finished for record in records for finished in record]
    return sorted(found, key=lambda finished: finished.start_key)


def _read(storage: Storage, name: str, seal: RunSeal | None) -> list[FinishedRange]:
    data = storage.read(name, _MAX_RECORD)
    if seal is not None:
        data = seal.unseal(data, name) or b""
    is_alone = not name.endswith(_file_name(data, seal))
    try:
        if is_alone:
            found: tuple[FinishedRange, ...] = (decode(data, FinishedRange, _MAX_VALUES),)
        else:
            found = decode(data, _Ranges, _MAX_VALUES).ranges
    except ValueError:
        return []
    if any("/" in f.name or not is_valid_name(f.name) for each in found for f in each.files):
        return []
    if is_alone and not name.endswith(_file_name(found[0].start_key, seal)):
        return []
    record = CheckpointRecord(name, len(found), is_alone)
    return [replace(each, record=record) for each in found]


def _file_name(named_after: bytes, seal: RunSeal | None) -> str:
    digest = seal.cipher.digest(named_after) if seal else hashlib.sha256(named_after).digest()
    return f"/{digest.hex()}.json"


def remove_checkpoints(storage: Storage, backup_name: str) -> None:
    """Remove all checkpoints of a backup."""
    names = [info.name for info in storage.list(f"{backup_name}/{CHECKPOINT_FOLDER}")]
    storage.delete_all(names)
