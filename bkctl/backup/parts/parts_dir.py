"""Read and write the files that per-store backups keep in the backup directory.

    <backup>/parts/store-4.state          the store's state (`bkctl.backup.parts.state`)
    <backup>/parts/store-4.joined         the store has joined a round, and will record its state
    <backup>/parts/store-4.lock           the run that is backing up the store
    <backup>/parts/store-4.report.json    the report of its last run
    <backup>/parts/tables.json            the key ranges that `--filter` selects
    <backup>/parts/gc-passed              exists if a store saw that GC has passed the end timestamp
    <backup>/parts/damage                 exists if a store has found corrupt data
    <backup>/parts-done/store-4/*         checkpoints of its finished ranges
    <backup>/parts-done/unchanged-4/*     checkpoints of ranges without changes

The names of the SST files start with the store ID. The files above are removed when the backup is
published. In an encrypted backup, the states, reports, tables and checkpoints are encrypted and
authenticated (`bkctl.repository.backup_dir.sealed_claim`).
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Iterable, Sequence
from functools import cached_property

from msgspec import Struct

from bkctl.backup.parts.state import MAX_STATE_BYTES, PartState, read_digest, read_state
from bkctl.codec.text.json_struct import Hex, decode, encode
from bkctl.errors import CorruptionError, RepositoryLockedError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.checkpoint import (
    FinishedRange,
    keep_checkpoints,
    read_checkpoints,
    run_seal,
    write_checkpoints,
)
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backup_dir.sealed_claim import RunSeal
from bkctl.repository.backupmeta.names import META_NAME, PARTS_DONE_FOLDER, PARTS_FOLDER
from bkctl.repository.catalog.entries.file_stats import parse_origin
from bkctl.repository.locking.lock import Lockable, RepositoryLock, Timing, repository_lock
from bkctl.storage.base import NotFoundError, Storage
from bkctl.storage.stored import StoredObject, open_stored
from bkctl.verdict.notice import Notify

_OWN = re.compile(r"store-([1-9][0-9]{0,19})\.(state|lock|joined)")
_MAX_REPORT_BYTES = 1 << 28
_TABLES, _GC_PASSED, _DAMAGE = "tables.json", "gc-passed", "damage"


class _TableKeys(Struct, frozen=True):
    ranges: tuple[tuple[Hex, Hex], ...]


class PartsFolder:
    """The directory in which the stores of a `--part` backup keep their working files.

    These are each store's state file, lock, report and checkpoints. Methods raise StorageError if
    the storage fails.
    """

    def __init__(self, storage: Storage, name: str) -> None:
        """Refer to backup `name` without any I/O; raise UsageError if the name is invalid."""
        self.storage, self.name = storage, name
        self.backup_dir = BackupDir(storage, name)
        self._read: dict[int, tuple[bytes, PartState]] = {}

    def store_ids(self, *kinds: str) -> list[int]:
        """Return the sorted IDs of the stores that have a state file or a lock file in this backup.

        `kinds` selects which files count: any of `state`, `lock` and `joined`.
        """
        folder = f"{self.name}/{PARTS_FOLDER}"
        names = [info.name.removeprefix(f"{folder}/") for info in self.storage.list(folder)]
        found = filter(None, map(_OWN.fullmatch, names))
        return sorted({int(match[1]) for match in found if match[2] in kinds})

    def signature(self, store_id: int) -> object:
        """Return a value for detecting changes to the state files of all stores except `store_id`.

        It can miss a change, because modification times may have a resolution of one second.
        """
        folder = f"{self.name}/{PARTS_FOLDER}"
        return [
            (info.name, info.size, info.modified)
            for info in self.storage.list(folder)
            if info.name.endswith(".state") and not info.name.endswith(f"/store-{store_id}.state")
        ]

    def read_state(self, store_id: int) -> PartState | None:
        """Read the Raft state that a store recorded in this backup, or return None if it has none.

        Raise CorruptionError if the state file is corrupt or belongs to another store.
        """
        name = self._object(f"store-{store_id}.state")
        where = f"{self.backup_dir.where}: {PARTS_FOLDER}/store-{store_id}.state"
        try:
            with open_stored(self.storage, name, MAX_STATE_BYTES) as stored:
                digest = read_digest(stored, where)  # Of a sealed file, this has the nonce.
                # States are polled while waiting for other stores, so avoid parsing them again.
                if store_id in self._read and self._read[store_id][0] == digest:
                    return self._read[store_id][1]
                state = read_state(self._unsealed(stored, name, where), where)
        except NotFoundError:
            return None
        if state.store_id != store_id:
            raise CorruptionError(
                f"{where}: the file contains the state of a different store, store "
                f"{state.store_id}, although its name is that of store {store_id}",
                remedy="back up the stores again with a different --name",
            )
        self._read[store_id] = digest, state
        return state

    def recorded_ms(self, store_id: int) -> float:
        """Return when a store's state was written, by the storage's clock, in Unix milliseconds."""
        info = self.storage.stat(self._object(f"store-{store_id}.state"))
        return info.modified * 1000 if info is not None else 0.0

    def announce(self, store_id: int) -> None:
        """Record that a store has joined this backup, before it starts its store snapshot."""
        self.storage.write(self._object(f"store-{store_id}.joined"), b"")

    def write_state(self, state: PartState) -> None:
        """Save or replace the Raft state of a store's Regions, for the other stores to read."""
        self._write(f"store-{state.store_id}.state", state.encode())

    def lock(
        self, store_id: int, command: str, notify: Notify, wait: float = 0.0
    ) -> contextlib.AbstractContextManager[RepositoryLock]:
        """Return a context manager that holds the lock for one store's share of this backup.

        The lock keeps two runs from backing up the same store at once. If another run holds it,
        wait up to `wait` seconds.
        """
        what = f"the part of store {store_id} of backup {self.name}"
        of = Lockable(self._object(f"store-{store_id}.lock"), what)
        return repository_lock(self.storage, command, notify=notify, of=of, wait=wait)

    def is_busy(self) -> bool:
        """Return whether a running process holds the lock of any store's share of this backup."""
        for store_id in self.store_ids("lock"):
            of = Lockable(self._object(f"store-{store_id}.lock"), f"the part of store {store_id}")
            try:
                RepositoryLock(self.storage, "seal", Timing(), lambda message: None, of).find_dead()
            except RepositoryLockedError:
                return True
        return False

    def write_table_keys(self, keys: KeySet) -> None:
        """Record the key ranges that `--filter` selects."""
        ranges = tuple((each.start_key, each.end_key) for each in keys.ranges)
        data = encode(_TableKeys(ranges))
        self._write(_TABLES, _checksum(data) + data)

    def read_table_keys(self) -> KeySet | None:
        """Return the key ranges that `--filter` selects, or None if no intact record has them."""
        name = self._object(_TABLES)
        try:
            stored = self.storage.read(name, _MAX_REPORT_BYTES)
            if self._seal is not None:
                stored = self._seal.unseal(stored, name) or b""
            data = stored.partition(b"\n")[2]
            if stored != _checksum(data) + data:
                return None
            ranges = decode(data, _TableKeys, _MAX_REPORT_BYTES).ranges
        except (NotFoundError, ValueError):
            return None
        return KeySet.of(KeyRange(*each) for each in ranges)

    def note_gc_passed(self) -> None:
        """Record that GC has passed the end timestamp, so that no more ranges can be backed up."""
        self.storage.write(self._object(_GC_PASSED), b"")

    def has_gc_passed(self) -> bool:
        """Return whether a store has found that GC has passed the end timestamp."""
        return self.storage.stat(self._object(_GC_PASSED)) is not None

    def note_damage(self) -> None:
        """Record that a store has found corrupt data, so that TiKV is not asked to read it."""
        self.storage.write(self._object(_DAMAGE), b"")

    def has_damage(self) -> bool:
        """Return whether a store has found corrupt data."""
        return self.storage.stat(self._object(_DAMAGE)) is not None

    def write_report(self, store_id: int, report: Report) -> None:
        """Save the report of a store's latest `--part` backup attempt, for `bkctl seal` to read."""
        self._write(f"store-{store_id}.report.json", report.to_json())

    def read_report(self, store_id: int) -> Report | None:
        """Return the report of a store's latest `--part` attempt, or None if missing or corrupt."""
        name = self._object(f"store-{store_id}.report.json")
        try:
            with open_stored(self.storage, name, _MAX_REPORT_BYTES) as stored:
                return Report.read(self._unsealed(stored, name, name).stream(), name)
        except (NotFoundError, CorruptionError):
            return None

    def records(self, store_id: int) -> list[FinishedRange]:
        """Return a store's checkpoints in key order, skipping corrupt ones."""
        return read_checkpoints(self.storage, self.name, records_of(store_id))

    def unchanged(self, store_id: int) -> list[FinishedRange]:
        """Return the key ranges that a store's incremental backup skipped as unchanged.

        The ranges are in key order. Corrupt records are ignored.
        """
        return read_checkpoints(self.storage, self.name, unchanged_ranges_dir(store_id))

    def write_unchanged(self, store_id: int, ranges: Iterable[FinishedRange]) -> None:
        """Record the key ranges that a store's incremental backup skips as unchanged.

        This replaces the earlier list, and shows `bkctl seal` that these ranges need no files.
        """
        folder = unchanged_ranges_dir(store_id)
        names = write_checkpoints(self.storage, self.name, ranges, folder)
        present = [info.name for info in self.storage.list(self._own(folder))]
        self.storage.delete_all([name for name in present if name not in names])

    def keep(self, store_id: int, kept: Sequence[FinishedRange]) -> None:
        """Delete all checkpoints and SST files of a store except those in `kept`.

        Raise UsageError if the backup is published, because its checkpoints are gone then.
        """
        folder = records_of(store_id)
        wanted = {self._own(file.name) for record in kept for file in record.files}
        wanted |= keep_checkpoints(self.storage, self.name, kept, folder)
        names = [info.name for info in self.backup_dir.list_files()]
        if self._own(META_NAME) in names:
            raise UsageError(f"{self.backup_dir.where} is already sealed; use a different --name")
        others = [
            name for name in names if name not in wanted and self._belongs_to_store(store_id, name)
        ]
        self.backup_dir.discard(others)
        self.storage.discard_staging(self._own(folder))

    def clear(self, named: Iterable[str]) -> None:
        """Delete all files of the per-store backups, except the SST files in `named`."""
        wanted = {self._own(name) for name in named}
        others = [
            info.name
            for info in self.backup_dir.list_files()
            if info.name.startswith((self._object(""), self._own(f"{PARTS_DONE_FOLDER}/")))
            or (info.name not in wanted and parse_origin(info.name) is not None)
        ]
        self.backup_dir.discard(others)

    @cached_property
    def _seal(self) -> RunSeal | None:
        return run_seal(self.storage, self.name)

    def _write(self, file_name: str, data: bytes) -> None:
        name = self._object(file_name)
        self.storage.write(name, self._seal.seal(data, name) if self._seal else data)

    def _unsealed(self, stored: StoredObject, name: str, where: str) -> StoredObject:
        if self._seal is None:
            return stored
        if (data := self._seal.unseal(stored.stream().take(stored.size), name)) is None:
            raise CorruptionError(f"{where}: the file is corrupt, or belongs to another backup")
        return StoredObject.of_bytes(data)

    def _belongs_to_store(self, store_id: int, name: str) -> bool:
        inner = name.removeprefix(f"{self.name}/")
        if inner.startswith(f"{records_of(store_id)}/"):
            return True
        origin = None if "/" in inner else parse_origin(inner)
        return origin is not None and origin.store_id == store_id

    def _object(self, name: str) -> str:
        return self._own(f"{PARTS_FOLDER}/{name}")

    def _own(self, name: str) -> str:
        return self.backup_dir.object_name(name)


def _checksum(data: bytes) -> bytes:
    return hashlib.sha256(data).hexdigest().encode() + b"\n"


def records_of(store_id: int) -> str:
    """Return the directory of a store's checkpoints, relative to the backup directory."""
    return f"{PARTS_DONE_FOLDER}/store-{store_id}"


def unchanged_ranges_dir(store_id: int) -> str:
    """Return the directory that lists the key ranges that a store skipped as unchanged.

    The path is relative to the backup directory.
    """
    return f"{PARTS_DONE_FOLDER}/unchanged-{store_id}"
