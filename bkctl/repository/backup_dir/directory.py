"""One backup in a repository, from taking its name to the moment it counts; and all of them.

    1. claim        backup.lock is created, which only one run can do
    2. save_file    the SST files, as they are finished
    3. publish      report.json, then backupmeta, each in one step; where the storage is to keep
                    backups from deletion, the files are kept right before that
    4. delete       backup.lock is marked; backupmeta goes first, backup.lock last

A folder with a backupmeta is a backup, whole; one without is unfinished and never taken for one,
wherever the run was cut. backup.lock stays, as br's does: a name is used once.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.json_struct import decode
from bkctl.codec.proto import backup_pb2
from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.process import interrupts
from bkctl.repository.backup_dir.encryption import ends_as_sst, without_idle_ivs
from bkctl.repository.backup_dir.own_files import select_own_files
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.br_compat import is_own
from bkctl.repository.backupmeta.encrypted_meta import (
    IV_SIZE,
    decrypt_meta,
    decrypt_object,
    key_error,
    starts_as_plaintext,
)
from bkctl.repository.backupmeta.meta import BackupMeta, encode_meta, read_meta
from bkctl.repository.backupmeta.names import (
    LOCK_NAME,
    META_NAME,
    REPORT_NAME,
    TAGS_NAME,
    check_backup_name,
)
from bkctl.repository.backupmeta.stream_parser import MAX_META_BYTES, Sink, walk_meta
from bkctl.storage.base import (
    AlreadyExistsError,
    NotFoundError,
    ObjectInfo,
    RandomReader,
    Storage,
    failure,
    side_by_side,
)
from bkctl.storage.stored import StoredObject, open_stored

_MAX_LOCK_BYTES = 1 << 20
_MAX_REPORT_BYTES = 1 << 30
# Where a backupmeta names very many files, so many may be missing for each to be told by its name.
_MAX_MISSING = 1000
# Set in backup.lock before a deletion begins: what is found without a backupmeta then is no run's.
DELETED_FIELD = "deleted"
_SCHEMA_FILE = re.compile(r"backupmeta\.schema\.\d+")
_SCHEMA_HEAD_BYTES = 256
_OWN_NAMES = frozenset({META_NAME, LOCK_NAME, REPORT_NAME, TAGS_NAME})


class StoredMeta(Struct, frozen=True):
    """A backup's description, and the SHA-256 of backupmeta as it is stored.

    `index_names` are the files beside backupmeta that hold parts of the description (version 1).
    """

    meta: BackupMeta
    sha256: bytes
    index_names: tuple[str, ...] = ()

    def damage(self, report: Report | None) -> str:
        """What is wrong with the bytes, by the report that the backup has; empty if nothing is.

        Nothing else tells of a flipped bit in a file's keys, or in a version's text.
        """
        if report is not None and report.backupmeta_sha256:
            is_it = self.sha256 == report.backupmeta_sha256
            return "" if is_it else f"its SHA-256 is not the one in {REPORT_NAME}"
        if (
            is_own(self.meta.br_version)
            and hashlib.sha256(encode_meta(self.meta)).digest() != self.sha256
        ):
            return "holds bytes that bkctl would not have written"
        return ""


class BackupDir:
    """The folder `name` of a repository. Methods raise StorageError where the storage fails."""

    def __init__(self, storage: Storage, name: str) -> None:
        """Raise UsageError for a name that cannot be a backup's; touches nothing."""
        check_backup_name(name)
        self.name = name
        self._storage = storage

    @property
    def where(self) -> str:
        """The backup's place, for messages."""
        return f"{self._storage.url}: backup {self.name}"

    def object_name(self, file_name: str) -> str:
        """Give the name under which the storage knows a file of this backup."""
        return f"{self.name}/{file_name}"

    def claim(self, info: bytes) -> None:
        """Take the name for this run, for good; of any number of runs exactly one succeeds.

        `info` (JSON) tells whoever finds the folder unfinished who began it. Raises UsageError
        where the name holds a backup, an unfinished one or anything else.
        """
        present = {entry.name for entry in self.list_files()}
        if self.object_name(META_NAME) in present:
            raise UsageError(f"{self.where} exists already; give another --name")
        if self.object_name(LOCK_NAME) in present:
            raise self._unfinished()
        if present:
            raise UsageError(
                f"{self.where}: the folder holds files but no {LOCK_NAME} ({min(present)}); "
                "give another --name, or move them away"
            )
        try:
            self._storage.create(self.object_name(LOCK_NAME), info)
        except AlreadyExistsError:
            raise self._unfinished() from None

    def _unfinished(self) -> UsageError:
        return UsageError(
            f"{self.where} is unfinished: another run is writing it or was cut off; "
            "give another --name, or take it up again with --resume"
        )

    def read_claim(self) -> bytes | None:
        """Give what `claim` was told, None where nobody has claimed the name.

        Raises CorruptionError for what is too large to be that.
        """
        try:
            with open_stored(self._storage, self.object_name(LOCK_NAME), _MAX_LOCK_BYTES) as stored:
                return stored.whole().take(stored.size)
        except NotFoundError:
            return None

    def save_file(self, file_name: str, path: Path) -> None:
        """Save a finished local file, which is consumed, as a file of this backup."""
        if "/" in file_name or file_name in _OWN_NAMES:
            raise StorageError(f"{self.where}: {file_name!a} cannot be a backup file's name")
        self._storage.save_file(self.object_name(file_name), path)

    def write_index(self, file_name: str, data: bytes) -> None:
        """Write a part of the description, before the backup is published."""
        self._storage.write(self.object_name(file_name), data)

    def remove_index(self, file_names: Iterable[str]) -> None:
        """Remove such parts again, as nothing will name them."""
        self._storage.delete_all(self.object_name(name) for name in file_names)

    def write_report(self, report: Report) -> None:
        """Write report.json alone, for a run that publishes nothing."""
        self._storage.write(self.object_name(REPORT_NAME), report.to_json())

    def publish(
        self, meta: BackupMeta, report: Report, check: Callable[[], None] = lambda: None
    ) -> Report:
        """Make this a backup: report.json, then backupmeta, last and in one step.

        `check` is called between the two, to raise if this run may not publish any more.
        Return the report as it is stored, with backupmeta's hash. Before that, every file that
        `meta` names must be there at its size and `meta` must read back as it is, or StorageError
        or CorruptionError is raised and nothing is published. Signals change nothing from then on.
        """
        data = encode_meta(meta)
        written = StoredObject.of_bytes(data)
        read_meta(written, f"{self.where}: {META_NAME} to be written", self.open_index)
        self._storage.discard_staging(self.name)
        if not self._storage.discards:
            self._check_files(meta)
        report = replace(report, backupmeta_sha256=hashlib.sha256(data).digest())
        self.write_report(report)
        check()
        self._retain_files(meta, check)
        # Nothing may follow: what fails after this line fails a backup that counts.
        with interrupts.settling():
            self._storage.create_retained(self.object_name(META_NAME), data)
        return report

    def publish_copy(self, data: bytes, check: Callable[[], None]) -> None:
        """Make this a copy of the backup whose backupmeta is `data`, all else of it being here.

        `check` and errors as for `publish`.
        """
        written = decrypt_meta(StoredObject.of_bytes(data), self._storage.meta_cipher)
        meta = read_meta(written, f"{self.where}: {META_NAME} to be written", self.open_index)
        self._storage.discard_staging(self.name)
        self._check_files(meta)
        check()
        self._retain_files(meta, check)
        self._storage.create_retained(self.object_name(META_NAME), data)

    def _retain_files(self, meta: BackupMeta, check: Callable[[], None]) -> None:
        """Keep the backup's files from being deleted, if the storage is to do that.

        Not before, as what a run writes may have to go again.
        """
        if not self._storage.retains:
            return
        files = {self.object_name(file.name) for file in meta.files}
        side_by_side(self._storage.retain, files)
        check()
        # Last, as whoever takes up a run that is cut off here replaces these.
        side_by_side(self._storage.retain, self._notes())

    def _notes(self) -> list[str]:
        """The report, and what of the description is beside backupmeta."""
        passed = {self.object_name(name) for name in (LOCK_NAME, TAGS_NAME, META_NAME)}
        start = len(self.object_name(""))
        names = [info.name for info in self.list_files() if info.name not in passed]
        return [name for name in names if "/" not in name[start:] and not name.endswith(".sst")]

    def _check_files(self, meta: BackupMeta) -> None:
        sizes = {info.name: info.size for info in self._storage.list(self.name)}
        for file in meta.files:
            name = self.object_name(file.name)
            size = sizes.get(name)
            if size != file.size:
                found = "is missing" if size is None else f"has {size} bytes"
                raise failure(
                    self._storage.url,
                    name,
                    f"{found} where a file of {file.size} bytes was saved; nothing is published",
                    "check what else writes there",
                )

    def remove_unnamed(self, named: Collection[str]) -> None:
        """Remove SST files that the published backup does not name: of workers that died."""
        own = {self.object_name(name) for name in named}
        found = [info.name for info in self.list_files() if info.name.endswith(".sst")]
        self._storage.delete_all(name for name in found if name not in own)

    def is_complete(self) -> bool:
        """Whether this is a backup: whether its backupmeta is there."""
        return self._storage.stat(self.object_name(META_NAME)) is not None

    def read_meta(self) -> BackupMeta:
        """Read what the backup consists of; errors as for `load_meta`."""
        return self.load_meta().meta

    def load_meta(self) -> StoredMeta:
        """Read what the backup consists of, with the bytes that say so.

        Raises UsageError where there is no backup or an unfinished one, CorruptionError where its
        description is damaged, a part of it is missing, or most of the files that it names are.
        """
        index_names: list[str] = []

        @contextmanager
        def open_named(file_name: str, iv: bytes) -> Iterator[StoredObject]:
            index_names.append(file_name)
            with self.open_index(file_name, iv) as stored:
                yield stored

        def most() -> int:
            return len(self.list_files()) + _MAX_MISSING

        with self._open_meta() as (stored, plaintext):
            meta = read_meta(plaintext, f"{self.where}: {META_NAME}", open_named, most)
            unopened = () if meta.tables is None else meta.tables.unopened
            names = (*index_names, *(each.name for each in unopened))
            sha256 = stored.sha256()
        return StoredMeta(without_idle_ivs(self.open_file, meta), sha256, names)

    def walk_meta(self, sink: Sink) -> tuple[backup_pb2.BackupMeta, bytes]:
        """Go through what the backup consists of, and hold nothing of it; see `meta_walk`.

        With it comes the SHA-256 of backupmeta.
        Raises as `load_meta` does, whether files are there or not.
        """
        with self._open_meta() as (stored, plaintext):
            head = walk_meta(plaintext, f"{self.where}: {META_NAME}", sink, self.open_index)
            return head, stored.sha256()

    @contextmanager
    def open_meta(self) -> Iterator[StoredObject]:
        """Open the plaintext of backupmeta. Raise UsageError if it is missing or needs a key."""
        with self._open_meta() as (_, plaintext):
            yield plaintext

    @contextmanager
    def _open_meta(self) -> Iterator[tuple[StoredObject, StoredObject]]:
        """Open backupmeta as it is stored, and as plaintext."""
        cipher = self._storage.meta_cipher
        try:
            with open_stored(self._storage, self.object_name(META_NAME), MAX_META_BYTES) as stored:
                plaintext = decrypt_meta(stored, cipher)
                try:
                    yield stored, plaintext
                except CorruptionError:
                    if not starts_as_plaintext(plaintext) and self._is_encrypted_by_br():
                        raise key_error(self.where, has_key=cipher is not None) from None
                    raise
        except NotFoundError:
            if self.list_files():
                what = f"is unfinished (it has no {META_NAME}) and cannot be used"
            else:
                what = "does not exist"
            raise UsageError(f"{self.where} {what}; see what there is with bkctl list") from None

    def _is_encrypted_by_br(self) -> bool:
        """Distinguish an encrypted backupmeta from a corrupt one by the backup's other files."""
        own = self.list_own_files()
        names = [info.name.removeprefix(self.object_name("")) for info in own]
        if REPORT_NAME in names or self._was_claimed_by_bkctl():
            return False
        if sst := next((name for name in names if name.endswith(".sst")), None):
            with self.open_file(sst) as reader:
                return not ends_as_sst(reader)
        if schemas := next((name for name in names if _SCHEMA_FILE.fullmatch(name)), None):
            with self.open_file(schemas) as reader:
                return b'"db_name"' not in reader.read_at(0, _SCHEMA_HEAD_BYTES)
        return False

    @contextmanager
    def open_index(self, file_name: str, iv: bytes = b"") -> Iterator[StoredObject]:
        """Open a metadata file other than backupmeta, and decrypt it if it has an `iv`.

        Raise CorruptionError if it is missing, UsageError if its key is.
        """
        cipher = self._storage.meta_cipher
        if len(iv) not in (0, IV_SIZE):
            raise CorruptionError(f"{self.where}: the IV of {file_name} has {len(iv)} bytes")
        if iv and cipher is None:
            raise key_error(self.where, has_key=False)
        try:
            with open_stored(self._storage, self.object_name(file_name), MAX_META_BYTES) as stored:
                yield decrypt_object(stored, cipher, iv) if iv and cipher else stored
        except NotFoundError:
            raise CorruptionError(
                f"{self.where}: {file_name}, which {META_NAME} needs, is missing"
            ) from None

    def read_report(self, *, figures_only: bool = False) -> Report | None:
        """Read the last run's report; None where there is none, as in backups that br made.

        `figures_only` passes over its long lists; see Report.
        """
        name, where = self.object_name(REPORT_NAME), f"{self.where}: {REPORT_NAME}"
        try:
            with open_stored(self._storage, name, _MAX_REPORT_BYTES) as stored:
                return Report.read(stored.whole(), where, figures_only=figures_only)
        except NotFoundError:
            return None

    def list_files(self) -> tuple[ObjectInfo, ...]:
        """List all objects of the folder, by their names in the storage."""
        return tuple(self._storage.list(self.name))

    def list_own_files(self, listed: Collection[str] = ()) -> tuple[ObjectInfo, ...]:
        """List the objects that bkctl, br or TiKV wrote, and those with `listed` names."""
        prefix = self.object_name("")
        found = {info.name.removeprefix(prefix): info for info in self.list_files()}
        if REPORT_NAME in found and self._has_own_report():
            listed = {*listed, REPORT_NAME}
        own = select_own_files(found, listed)
        return tuple(info for name, info in found.items() if name in own)

    def list_deletable_files(self) -> tuple[ObjectInfo, ...]:
        """List the objects that `delete` removes. Other files in the directory are the user's."""
        own = self.list_own_files()
        if len(own) == len(self.list_files()):
            return own
        try:
            stored = self.load_meta()
        except (CorruptionError, UsageError):
            return own  # Without readable metadata, only the names identify the backup's files.
        return self.list_own_files({*stored.index_names, *(f.name for f in stored.meta.files)})

    def _has_own_report(self) -> bool:
        """Return whether report.json is bkctl's. br writes none, but its user may have."""
        try:
            return self._was_claimed_by_bkctl() or self.read_report(figures_only=True) is not None
        except CorruptionError:
            return False

    def _was_claimed_by_bkctl(self) -> bool:
        return bool(self._read_claim_fields().keys() - {DELETED_FIELD})

    def _read_claim_fields(self) -> dict[str, Any]:
        """Return the JSON fields of backup.lock. br's has a fixed text, and therefore none."""
        with suppress(ValueError, CorruptionError):
            return decode(self.read_claim() or b"{}", dict[str, Any])
        return {}

    def open_file(self, file_name: str, end: int = 0, size: int = 0) -> RandomReader:
        """Open a file of the backup for reading; its last `end` bytes are read first.

        Of its `size` they are counted, if that is not 0. Raises NotFoundError.
        """
        name = self.object_name(file_name)
        return self._storage.open_end(name, end, size) if end else self._storage.open(name)

    def delete(self) -> None:
        """Remove the backup, its backupmeta first: cut off half-way it is unfinished, not broken.

        The lock says before all that what is left is to be deleted, and goes last, so that nobody
        takes the name or the rest up meanwhile. May be repeated. Files that are not the backup's
        stay.
        """
        lock, files = self.object_name(LOCK_NAME), self.list_deletable_files()
        self._mark_deleted(lock)
        self._storage.delete(meta := self.object_name(META_NAME))
        self._storage.delete_all(info.name for info in files if info.name not in (lock, meta))
        self._storage.discard_staging(self.name)
        self._storage.delete(lock)
        self._storage.remove_folder(self.name)

    def _mark_deleted(self, lock: str) -> None:
        claim = self._read_claim_fields()
        if DELETED_FIELD not in claim:
            self._storage.write(lock, json.dumps({**claim, DELETED_FIELD: True}).encode())


class BackupEntry(Struct, frozen=True):
    """One folder of a repository; `modified` (unix seconds) is its backupmeta's or lock's time.

    Only a `complete` one is a backup. `claimed` tells whether a run has left its lock there;
    a folder that is neither complete nor claimed is perhaps no backup's at all.
    """

    name: str
    complete: bool
    claimed: bool
    modified: float


def list_backups(storage: Storage) -> list[BackupEntry]:
    """List a repository's folders by name, unfinished ones included, without reading any of them.

    Folders whose names cannot be a backup's are passed over.
    """
    entries = []
    for name in storage.list_folders():
        try:
            backup_dir = BackupDir(storage, name)
        except UsageError:
            continue
        meta = storage.stat(backup_dir.object_name(META_NAME))
        lock = storage.stat(backup_dir.object_name(LOCK_NAME))
        newest = meta or lock
        entries.append(
            BackupEntry(
                name, meta is not None, lock is not None, newest.modified if newest else 0.0
            )
        )
    return entries
