"""Records the contents of a restored directory, so that `--update` can bring it up to date.

    bkctl-restore.txt
      {"version": 1, "backups": [...], "start_key": ..., "end_key": ...}   backup chain, key range
      NAME <tab> SIZE <tab> SHA256                                         one line per file

An SST file copied unchanged from a backup has the SHA-256 from backupmeta; one generated for this
directory has an empty SHA-256. CURRENT and the MANIFEST have the hash of their contents: RocksDB
rewrites them only if the store is opened for writing.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from msgspec import Struct
from msgspec.structs import asdict

from bkctl.codec.text.json_struct import Count, Hex, decode, encode
from bkctl.errors import StorageError, UsageError
from bkctl.process.files.access import FILE_MODE
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import is_file
from bkctl.process.files.small import open_regular
from bkctl.process.files.sync import sync_directory_at
from bkctl.process.shortage import os_error_reason
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.source.gc_check import MAX_RECORD_HEAD, RECORD_NAME

_MAX_LINE = 1024
_LOCK = "LOCK"
# Files that RocksDB and rocksdict create even when they open a store read-only.
_READ_ONLY_ARTIFACTS = re.compile(r"LOCK|LOG|LOG\.old\.\d+|rocksdict-config\.json")
_HASHED = re.compile(r"CURRENT|MANIFEST-\d+")
_PIECE = 1 << 20


class RestoredBackup(Struct, frozen=True):
    """Identifies a backup that was restored into a directory; timestamps are TSOs.

    `sha256` is the hash of its backupmeta, because a different backup may later reuse the name.
    """

    name: str
    start_ts: Count | None
    end_ts: Count | None
    cluster_id: Count | None
    store_id: Count | None
    mode: str = ""
    sha256: Hex = b""

    @classmethod
    def of(cls, backup: BackupSummary) -> RestoredBackup:
        """Return the name, timestamps, source IDs and hash that identify `backup`."""
        facts = backup.facts
        return cls(
            backup.name,
            facts.start_ts,
            facts.end_ts,
            facts.cluster_id,
            facts.store_id,
            facts.mode,
            facts.sha256,
        )

    def has_same_source(self, other: RestoredBackup) -> bool:
        """Return whether `other` is a backup of the same cluster and store, in the same mode.

        The mode is transactional or RawKV. If this backup's mode is empty, it matches either,
        because earlier releases did not record it.
        """
        return (self.cluster_id, self.store_id) == (other.cluster_id, other.store_id) and (
            self.mode in ("", other.mode)
        )


class RestoredContents(Struct, frozen=True):
    """The contents of a restored directory: a backup chain and a range of raw user keys.

    The backups are ordered oldest first.
    """

    backups: tuple[RestoredBackup, ...]
    start_key: Hex
    end_key: Hex


class _Version(Struct, frozen=True):
    version: Literal[1]


class _HeldFile(Struct, frozen=True):
    size: int
    sha256: str


class RestoredDirectory:
    """A directory that `bkctl restore` created and that has not been modified since."""

    def __init__(self, path: Path) -> None:
        """Read the directory's `bkctl-restore.txt`, and check the files against it.

        Raise UsageError if the directory has changed since it was restored.
        """
        self.path = path
        self.held, self._files = _read(path)
        with self.unchanged():
            pass

    def files(self) -> dict[bytes, Path]:
        """Map SHA-256 to path for this directory's SST files that are exact copies of backup files.

        `restore --update` reuses these files instead of downloading them again.
        """
        return {
            bytes.fromhex(file.sha256): self.path / name
            for name, file in self._files.items()
            if file.sha256 and not _HASHED.fullmatch(name)
        }

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Hold RocksDB's LOCK file, so that no process can open the directory for writing.

        Raise UsageError if the directory has changed since it was restored, or if another process
        has it open for writing.
        """
        lock = self._lock()
        try:
            try:
                change = _first_change(self.path, self._files)
            except OSError as e:
                change = f"{e.filename} cannot be read ({os_error_reason(e)})"
            if change:
                raise UsageError(
                    f"{self.path} was changed since it was restored, so it cannot be updated: "
                    f"{change}. Restore into a new directory with --to"
                )
            yield
        finally:
            close_descriptor(lock)

    def _lock(self) -> int:
        try:
            lock = os.open(self.path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, FILE_MODE)
        except OSError as e:
            raise UsageError(
                f"{self.path}/{_LOCK}: cannot open RocksDB's lock file: {os_error_reason(e)}; "
                "check the directory's permissions"
            ) from None
        try:
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            close_descriptor(lock)
            raise UsageError(
                f"cannot update {self.path}: the directory is open in another process. Stop "
                "that process first"
            ) from None
        return lock


def is_restored(path: Path) -> bool:
    """Return whether a directory has the file `bkctl-restore.txt`, which a restore leaves in it."""
    return is_file(path / RECORD_NAME)


def write_record(db_dir: Path, held: RestoredContents, hashes: Mapping[int, bytes]) -> None:
    """Write `bkctl-restore.txt`, which lists a restored store's backups and files, and sync it.

    `hashes` maps the inode number of an SST file to its SHA-256 in backupmeta.
    """
    head = encode({"version": 1, **asdict(held)})
    try:
        with (db_dir / RECORD_NAME).open("w", encoding="ascii") as record:
            record.write(head.decode() + "\n")
            for entry in sorted(os.scandir(db_dir), key=lambda entry: entry.name):
                if entry.name == RECORD_NAME or _READ_ONLY_ARTIFACTS.fullmatch(entry.name):
                    continue
                status = entry.stat(follow_symlinks=False)
                is_hashed = _HASHED.fullmatch(entry.name)
                sha256 = _hash(Path(entry)) if is_hashed else hashes.get(status.st_ino, b"")
                record.write(f"{entry.name}\t{status.st_size}\t{sha256.hex()}\n")
            record.flush()
            os.fsync(record.fileno())
        sync_directory_at(db_dir)
    except OSError as e:
        raise StorageError(
            f"{e.filename or db_dir}: cannot write the restore record: {os_error_reason(e)}. "
            "Check the "
            "free space on that file system"
        ) from None


def _read(path: Path) -> tuple[RestoredContents, dict[str, _HeldFile]]:
    try:
        with open(open_regular(path / RECORD_NAME), "rb") as record:
            head = record.readline(MAX_RECORD_HEAD)
            decode(head, _Version)
            held = decode(head, RestoredContents)
            files: dict[str, _HeldFile] = {}
            while line := record.readline(_MAX_LINE):
                name, size, sha256 = line.decode("ascii").rstrip("\n").split("\t")
                if len(bytes.fromhex(sha256)) not in (0, hashlib.sha256().digest_size):
                    raise ValueError(line)
                files[name] = _HeldFile(int(size), sha256)
    except FileNotFoundError:
        raise UsageError(
            f"cannot update {path}: the directory was not created by bkctl restore ({RECORD_NAME} "
            "is missing). Restore into a new directory with --to"
        ) from None
    except OSError as e:
        raise UsageError(
            f"{path}/{RECORD_NAME}: cannot read the restore record: {os_error_reason(e)}; check "
            "its permissions, or restore into a new directory with --to"
        ) from None
    except ValueError:
        raise UsageError(
            f"{path}/{RECORD_NAME} is corrupt, so the contents of the directory are unknown and "
            "it cannot be updated. Restore into a new directory with --to"
        ) from None
    return held, files


def _first_change(path: Path, files: Mapping[str, _HeldFile]) -> str:
    """Describe the first file that was added, changed or removed since the directory was restored.

    Return an empty string if the directory is unchanged.
    """
    found = {RECORD_NAME}
    for entry in os.scandir(path):
        known = files.get(entry.name)
        if known is None:
            if entry.name != RECORD_NAME and not _READ_ONLY_ARTIFACTS.fullmatch(entry.name):
                return f"{entry.name!a} is new"
        elif not entry.is_file(follow_symlinks=False):
            return f"{entry.name} is no longer a regular file"
        elif entry.stat(follow_symlinks=False).st_size != known.size:
            return f"{entry.name} has a different size"
        elif _HASHED.fullmatch(entry.name) and _hash(Path(entry)).hex() != known.sha256:
            return f"{entry.name} has different contents"
        found.add(entry.name)
    missing: Sequence[str] = sorted(files.keys() - found)
    return f"{missing[0]} is missing" if missing else ""


def _hash(path: Path) -> bytes:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while data := file.read(_PIECE):
            digest.update(data)
    return digest.digest()
