"""What a restored directory holds, written down in it, so that it can be brought up to date.

    bkctl-restore.txt
      {"version": 1, "backups": [...], "start_key": ..., "end_key": ...}      the chain, the keys
      NAME <tab> SIZE <tab> SHA256                                   each file of the directory

Of an SST file that is a backup's, unchanged, the SHA-256 is that which backupmeta has; of one made
for this directory it is empty. Of CURRENT and the MANIFEST it is their own: RocksDB writes neither
unless the store is changed, or opened to be.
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

from bkctl.codec.json_struct import Count, Hex, decode, encode
from bkctl.errors import StorageError, UsageError
from bkctl.process.files.access import FILE_MODE
from bkctl.process.files.small import open_regular
from bkctl.process.shortage import reason_of
from bkctl.repository.catalog.summary import BackupSummary

RECORD_NAME = "bkctl-restore.txt"

_MAX_HEAD = 16 << 20
_MAX_LINE = 1024
_LOCK = "LOCK"
# What RocksDB, and its library for Python, leave where they only read.
_OF_READERS = re.compile(r"LOCK|LOG|LOG\.old\.\d+|rocksdict-config\.json")
_HASHED = re.compile(r"CURRENT|MANIFEST-\d+")
_PIECE = 1 << 20


class HeldBackup(Struct, frozen=True):
    """A backup that a directory holds, by what tells it from others; timestamps are TSOs.

    `sha256` is its backupmeta's: another one may have its name.
    """

    name: str
    start_ts: Count | None
    end_ts: Count | None
    cluster_id: Count | None
    store_id: Count | None
    mode: str = ""
    sha256: Hex = b""

    @classmethod
    def of(cls, backup: BackupSummary) -> HeldBackup:
        """What is noted of a backup in a repository."""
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

    def is_of_same_data(self, other: HeldBackup) -> bool:
        """Whether another one may take its place; earlier releases did not write the mode down."""
        return (self.cluster_id, self.store_id) == (other.cluster_id, other.store_id) and (
            self.mode in ("", other.mode)
        )


class Held(Struct, frozen=True):
    """The chain that a directory holds, oldest first, and the raw user keys it was limited to."""

    backups: tuple[HeldBackup, ...]
    start_key: Hex
    end_key: Hex


class _Version(Struct, frozen=True):
    version: Literal[1]


class _HeldFile(Struct, frozen=True):
    size: int
    sha256: str


class RestoredDirectory:
    """A directory that a restore made, and nobody has written to since."""

    def __init__(self, path: Path) -> None:
        """Read its record, and look through its files; UsageError where it is not such a one."""
        self.path = path
        self.held, self._files = _read(path)
        with self.unchanged():
            pass

    def files(self) -> dict[bytes, Path]:
        """Its files that are a backup's, by the SHA-256 that backupmeta has for them."""
        return {
            bytes.fromhex(file.sha256): self.path / name
            for name, file in self._files.items()
            if file.sha256 and not _HASHED.fullmatch(name)
        }

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Within the block, RocksDB opens it for reading only, and it is as the restore left it.

        Raises UsageError where it is not, or is open in another process that may write to it. The
        lock is the one that RocksDB itself takes.
        """
        lock = self._lock()
        try:
            try:
                what = _first_change(self.path, self._files)
            except OSError as e:
                what = f"{e.filename} cannot be read ({reason_of(e)})"
            if what:
                raise UsageError(
                    f"{self.path} was changed since it was restored: {what}; give another --to"
                )
            yield
        finally:
            os.close(lock)

    def _lock(self) -> int:
        try:
            lock = os.open(self.path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, FILE_MODE)
        except OSError as e:
            raise UsageError(f"{self.path}/{_LOCK}: cannot be opened ({reason_of(e)})") from None
        try:
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(lock)
            raise UsageError(f"{self.path} is open in another process; end that first") from None
        return lock


def is_restored(path: Path) -> bool:
    """Whether a directory has a record, be it sound or not."""
    return (path / RECORD_NAME).is_file()


def write_record(db_dir: Path, held: Held, hashes: Mapping[int, bytes]) -> None:
    """Write down what a finished store holds; durable when this returns.

    `hashes` has the SHA-256 that backupmeta gives a file by the number of its inode.
    """
    head = encode({"version": 1, **asdict(held)})
    try:
        with (db_dir / RECORD_NAME).open("w", encoding="ascii") as record:
            record.write(head.decode() + "\n")
            for entry in sorted(os.scandir(db_dir), key=lambda entry: entry.name):
                if entry.name == RECORD_NAME or _OF_READERS.fullmatch(entry.name):
                    continue
                status = entry.stat(follow_symlinks=False)
                is_hashed = _HASHED.fullmatch(entry.name)
                sha256 = _hash(Path(entry)) if is_hashed else hashes.get(status.st_ino, b"")
                record.write(f"{entry.name}\t{status.st_size}\t{sha256.hex()}\n")
            record.flush()
            os.fsync(record.fileno())
        folder = os.open(db_dir, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
    except OSError as e:
        raise StorageError(
            f"{e.filename or db_dir}: cannot be written ({reason_of(e)}); check space there"
        ) from None


def _read(path: Path) -> tuple[Held, dict[str, _HeldFile]]:
    try:
        with open(open_regular(path / RECORD_NAME), "rb") as record:
            head = record.readline(_MAX_HEAD)
            decode(head, _Version)
            held = decode(head, Held)
            files: dict[str, _HeldFile] = {}
            while line := record.readline(_MAX_LINE):
                name, size, sha256 = line.decode("ascii").rstrip("\n").split("\t")
                if len(bytes.fromhex(sha256)) not in (0, hashlib.sha256().digest_size):
                    raise ValueError(line)
                files[name] = _HeldFile(int(size), sha256)
    except FileNotFoundError:
        raise UsageError(
            f"{path} is no directory that bkctl restore made; give another --to"
        ) from None
    except OSError as e:
        raise UsageError(f"{path}/{RECORD_NAME}: cannot be read ({reason_of(e)})") from None
    except ValueError:
        raise UsageError(
            f"{path}/{RECORD_NAME} is damaged, so that nobody knows what the directory holds; "
            "give another --to"
        ) from None
    return held, files


def _first_change(path: Path, files: Mapping[str, _HeldFile]) -> str:
    """What is not as recorded, and matters to who reads the directory; empty if all is."""
    found = {RECORD_NAME}
    for entry in os.scandir(path):
        known = files.get(entry.name)
        if known is None:
            if entry.name != RECORD_NAME and not _OF_READERS.fullmatch(entry.name):
                return f"{entry.name!a} is new"
        elif not entry.is_file(follow_symlinks=False):
            return f"{entry.name} is no file any more"
        elif entry.stat(follow_symlinks=False).st_size != known.size:
            return f"{entry.name} has another size"
        elif _HASHED.fullmatch(entry.name) and _hash(Path(entry)).hex() != known.sha256:
            return f"{entry.name} has other content"
        found.add(entry.name)
    missing: Sequence[str] = sorted(files.keys() - found)
    return f"{missing[0]} is missing" if missing else ""


def _hash(path: Path) -> bytes:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while data := file.read(_PIECE):
            digest.update(data)
    return digest.digest()
