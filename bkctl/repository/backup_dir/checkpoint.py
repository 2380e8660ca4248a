"""What of an unfinished backup is done: records of finished ranges, beside its files.

    <backup>/checkpoint/<sha256 of the record>.json
        {"ranges": [{"region_id", "epoch_version", "start_key", "end_key",
                     "files": [{"name", "sha256", "start_key", "end_key", "start_version",
                                "end_version", "crc64xor", "total_kvs", "total_bytes", "cf", "size",
                                "cipher_iv", "content"}],
                     "decided_locks": [{"key", "primary", "start_ts", "commit_ts"}],
                     "as_of": [counts], "unchanged": true, "content", "takes_all": true,
                     "newest_ts"}]}

A record is written when the files of its ranges are saved, so a range counts as finished once it is
there; small ranges share one. Keys, hashes and IVs are hexadecimal. Records are removed once the
backup is published. Those of a part of a backup lie in a folder of its own, and say as of which
state of its region's replica a range is. An `unchanged` range has no files, as its base has them.

A record may also be of one range alone: its fields without "ranges" around them, in a file named
after the SHA-256 of the range's raw start key. Such ones are read, and kept as they are. Who wrote
them may have read the store without its raft log.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator

from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.codec.json_struct import Count, Hex, decode, encode
from bkctl.errors import StorageError
from bkctl.mvcc.format.lock import DecidedLock
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.backupmeta.names import CHECKPOINT_FOLDER
from bkctl.storage.base import Storage, check_name, side_by_side

_MAX_RECORD = 64 << 20
# Those of the files of a range of 10 TiB.
_MAX_VALUES = 1 << 20
# Ranges share a record while they have so many files at most.
_SHARED_FILES = 1024


class CheckpointRecord(Struct, frozen=True):
    """Where a range was found recorded: the object's name, and how many ranges it tells of.

    `is_alone` is for one in the form without "ranges".
    """

    name: str
    ranges: int
    is_alone: bool = False


class FinishedRange(Struct, frozen=True, omit_defaults=True):
    """A range that is saved: raw user keys `[start_key, end_key)`, and its files.

    One that `takes_all` needs nothing of the backup's base, though it may have no files.
    `newest_ts` is the newest commit that its run had seen by then; 0 if none, or nobody tells.
    `record` is where it was read, and not written down.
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


class _Ranges(Struct, frozen=True):
    ranges: tuple[FinishedRange, ...]


def write_checkpoints(
    storage: Storage,
    backup_name: str,
    finished: Iterable[FinishedRange],
    folder: str = CHECKPOINT_FOLDER,
) -> set[str]:
    """Record finished ranges, and give the records' names in the storage; may be repeated."""

    def write(ranges: list[FinishedRange]) -> str:
        data = encode(_Ranges(tuple(replace(each, record=None) for each in ranges)))
        name = f"{backup_name}/{folder}{_file_name(data)}"
        storage.write(name, data)
        return name

    return set(map(write, _shared(finished)))


def _shared(finished: Iterable[FinishedRange]) -> Iterator[list[FinishedRange]]:
    """The ranges, by records that are to tell of them."""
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
    """The names of records that tell of the ranges `kept`, as they were read, and of no others.

    All that one had beside these will be done again: what is left of it is written anew.
    """
    by_record: dict[CheckpointRecord | None, list[FinishedRange]] = {}
    for each in kept:
        by_record.setdefault(each.record, []).append(each)
    names: set[str] = set()
    parted: list[FinishedRange] = []
    for record, own in by_record.items():
        if record is not None and record.ranges == len(own):
            names.add(record.name)
        else:
            parted += own
    return names | write_checkpoints(storage, backup_name, parted, folder)


def read_checkpoints(
    storage: Storage, backup_name: str, folder: str = CHECKPOINT_FOLDER
) -> list[FinishedRange]:
    """Read all records of a backup: their ranges in key order.

    A record that cannot be understood is passed over: its ranges will be done again.
    """
    names = [info.name for info in storage.list(f"{backup_name}/{folder}")]
    records = side_by_side(lambda name: _read(storage, name), names)
    found = [finished for record in records for finished in record]
    return sorted(found, key=lambda finished: finished.start_key)


def _read(storage: Storage, name: str) -> list[FinishedRange]:
    data = storage.read(name, _MAX_RECORD)
    is_alone = not name.endswith(_file_name(data))
    try:
        if is_alone:
            found: tuple[FinishedRange, ...] = (decode(data, FinishedRange, _MAX_VALUES),)
        else:
            found = decode(data, _Ranges, _MAX_VALUES).ranges
        for file in (file for each in found for file in each.files):
            check_name(file.name)
            if "/" in file.name:
                return []
    except (ValueError, StorageError):
        return []
    if is_alone and not name.endswith(_file_name(found[0].start_key)):
        return []
    record = CheckpointRecord(name, len(found), is_alone)
    return [replace(each, record=record) for each in found]


def _file_name(named_after: bytes) -> str:
    return f"/{hashlib.sha256(named_after).hexdigest()}.json"


def remove_checkpoints(storage: Storage, backup_name: str, folder: str = CHECKPOINT_FOLDER) -> None:
    """Remove all records of a backup, or all that is in another folder of it."""
    names = [info.name for info in storage.list(f"{backup_name}/{folder}")]
    storage.delete_all(names)
