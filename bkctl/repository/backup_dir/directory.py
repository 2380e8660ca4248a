"""Create, publish and delete the directory of one backup, and list all such directories.

    1. claim        create backup.lock, which only one run can do
    2. save_file    save the SST files as they are finished
    3. publish      write report.json, then backupmeta, each atomically; if object lock is
                    configured, it is applied to the files just before backupmeta
    4. delete       mark backup.lock, then delete backupmeta first and backup.lock last

A directory with a backupmeta is a complete backup. A directory without one is unfinished and is
never used, at whatever point the run was interrupted. As with br, backup.lock is kept, so that a
name is used only once.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.process import interrupts
from bkctl.repository.backup_dir.public_view import encode_public_meta, encode_public_report
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backup_dir.report_file import head_of
from bkctl.repository.backup_dir.sealed_claim import DELETED_FIELD, run_id_in
from bkctl.repository.backup_dir.stored_backup import (
    FILES_NAME,
    FULL_REPORT_NAME,
    StoredBackup,
    StoredMeta,
    parse_report,
)
from bkctl.repository.backupmeta.authenticated_meta import Attachments, encrypt_meta
from bkctl.repository.backupmeta.meta import BackupMeta, encode_meta, read_meta
from bkctl.repository.backupmeta.names import LOCK_NAME, META_NAME, REPORT_NAME, TAGS_NAME
from bkctl.repository.backupmeta.table_meta import IndexObject
from bkctl.storage.base import (
    AlreadyExistsError,
    DeniedError,
    NoSpaceError,
    ObjectInfo,
    Storage,
    failure,
    map_concurrently,
)
from bkctl.storage.stored import StoredObject

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_PROTECTED = re.compile(r"(\.sst|/report\.json|/backupmeta\.(\w+\.\d+|files|report))$")
_OWN_NAMES = frozenset({META_NAME, LOCK_NAME, REPORT_NAME, TAGS_NAME, FILES_NAME, FULL_REPORT_NAME})


class BackupDir(StoredBackup):
    """The directory of one backup in a repository. Methods raise StorageError on I/O failure."""

    def claim(self, info: bytes) -> None:
        """Reserve the backup name permanently; only one of several concurrent runs succeeds.

        `info` (JSON) records who started the backup. Raise UsageError if the directory already
        holds a finished or unfinished backup, or any other files.
        """
        present = {entry.name for entry in self.list_files()}
        if self.object_name(META_NAME) in present:
            raise UsageError(f"{self.where} already exists; specify a different --name")
        if self.object_name(LOCK_NAME) in present:
            raise self._unfinished()
        if present:
            raise UsageError(
                f"{self.where}: the directory has files (such as {min(present)}) but no "
                f"{LOCK_NAME}; specify a different --name, or move the files away"
            )
        try:
            self._storage.create(self.object_name(LOCK_NAME), info)
        except AlreadyExistsError:
            raise self._unfinished() from None

    def _unfinished(self) -> UsageError:
        return UsageError(
            f"{self.where} is unfinished: another run is writing it or was interrupted; specify a "
            "different --name, or continue it with --resume"
        )

    def save_file(self, file_name: str, path: Path) -> None:
        """Move a finished local file into the backup under `file_name`."""
        if "/" in file_name or file_name in _OWN_NAMES:
            raise StorageError(
                f"{self.where}: {file_name!a} is not a valid name for a backup file; check the "
                "backup with bkctl verify"
            )
        self._storage.save_file(self.object_name(file_name), path)

    def write_index(self, file_name: str, data: bytes) -> bytes:
        """Write one of the additional files that hold metadata too large for backupmeta itself.

        Call this before the backup is published. Return the file's IV, or b"" without a key.
        """
        iv = b""
        if self._cipher is not None:
            iv, context = self._cipher.begin_file()
            data = context.update(data)
        self._storage.write(self.object_name(file_name), data)
        return iv

    def remove_index(self, file_names: Iterable[str]) -> None:
        """Delete additional metadata files that the final backupmeta will not refer to."""
        self.discard(map(self.object_name, file_names))

    def discard(self, names: Iterable[str]) -> None:
        """Delete objects of an unfinished backup.

        Data and metadata stay if the credentials may not delete them, as backupmeta will not refer
        to them. A checkpoint must go, because a later run could trust it.
        """
        names = list(names)
        self._storage.delete_all(name for name in names if not _PROTECTED.search(name))
        with suppress(DeniedError):
            self._storage.delete_all(filter(_PROTECTED.search, names))

    def can_be_published(self) -> bool:
        """Return whether this run may replace all metadata that an interrupted run has written."""
        metadata = self.object_name(REPORT_NAME), self.object_name(f"{META_NAME}.")
        return (
            not any(e.name.startswith(metadata) for e in self.list_files()) or self._may_replace()
        )

    def _may_replace(self) -> bool:
        """Find out whether the credentials may replace files, by writing backup.lock again."""
        try:
            if not self._storage.url.startswith("local:") and (claim := self.read_stored_claim()):
                self._storage.write(self.object_name(LOCK_NAME), claim)
        except DeniedError:
            return False
        return True

    def write_report(self, report: Report) -> None:
        """Write report.json for an unfinished run, unless `--resume` could not replace it."""
        if self._may_replace():
            self._store_report(report)

    def _store_report(self, report: Report, *, is_final: bool = False) -> None:
        if self._cipher is None:
            data = report.to_json()
        else:
            data = encode_public_report(report, self._sealed_claim(), self._cipher)
        if is_final:
            self._check_readable(data)
        self._storage.write(self.object_name(REPORT_NAME), data)

    def _check_readable(self, report: bytes) -> None:
        parse_report(StoredObject.of_bytes(report), f"{self.where}: {REPORT_NAME} to be written")

    def _sealed_claim(self) -> bytes:
        """Return backup.lock if a holder of the key wrote it, and otherwise b""."""
        claim = self.read_claim() or b""
        return claim if run_id_in(claim) else b""

    def _store_encrypted(
        self, meta: BackupMeta, message: bytes, report: Report, cipher: Cipher
    ) -> tuple[bytes, bytes]:
        """Write backupmeta.report and backupmeta.files; return backupmeta and the latter's hash."""
        self._check_readable(plaintext := report.to_json())
        iv, context = cipher.begin_file()
        self._storage.write(self.object_name(FULL_REPORT_NAME), data := context.update(plaintext))
        own = IndexObject(FULL_REPORT_NAME, hashlib.sha256(data).digest(), len(data))
        indexes = () if meta.tables is None else meta.tables.objects
        files_sha256 = self._store_file_list(meta, [each.name for each in indexes], own)
        hashes = hashlib.sha256(plaintext).digest(), hashlib.sha256(head_of(plaintext)).digest()
        attached = Attachments(iv, *hashes, self._sealed_claim())
        return encrypt_meta(message, attached, cipher), files_sha256

    def _store_file_list(self, meta: BackupMeta, names: Iterable[str], *own: IndexObject) -> bytes:
        """Write backupmeta.files with the metadata files `own` and `names`; return its hash."""
        listed = list(own)
        for name in names:
            with self.open_index(name) as stored:
                listed.append(IndexObject(name, stored.sha256(), stored.size))
        self._storage.write(self.object_name(FILES_NAME), files := encode_public_meta(meta, listed))
        return hashlib.sha256(files).digest()

    def write_public_files(self, stored: StoredMeta, report: Report, claim: bytes) -> None:
        """Write the public files of an unpublished copy from what the key shows of its source."""
        assert self._cipher is not None
        absent = FILES_NAME, FULL_REPORT_NAME if report.is_salvaged else ""
        names = (name for name in stored.index_names if name not in absent)
        report = replace(report, files_sha256=self._store_file_list(stored.meta, names))
        data = encode_public_report(report, claim, self._cipher.of(stored.key_check))
        self._storage.write(self.object_name(REPORT_NAME), data)

    def publish(
        self, meta: BackupMeta, report: Report, check: Callable[[], None] = lambda: None
    ) -> Report:
        """Publish the backup by writing report.json and then, atomically, backupmeta.

        Return the stored report, which includes the hash of backupmeta. `check` is called between
        the two writes, and may raise to stop the run. Signals are ignored once the write of
        backupmeta starts.

        Raise StorageError or CorruptionError if a file listed in `meta` is missing or has the wrong
        size, or if the metadata cannot be read again. The backup then stays unfinished.
        """
        data = encode_meta(meta)
        written = StoredObject.of_bytes(data)
        read_meta(written, f"{self.where}: {META_NAME} to be written", self.open_index)
        self._storage.discard_staging(self.name)
        if not self._storage.discards:
            self._check_files(meta)
        writer, files_sha256 = self, b""
        if self._cipher is not None and all(file.cipher_iv for file in meta.files):
            data, files_sha256 = self._store_encrypted(meta, data, report, self._cipher)
        else:
            writer = self.without_key()
        report = replace(report, backupmeta_sha256=hashlib.sha256(data).digest())
        writer._store_report(replace(report, files_sha256=files_sha256), is_final=True)
        check()
        self._retain_files(meta, check)
        # This must be the last step: a later failure would report a valid backup as failed.
        with interrupts.settling():
            self._storage.create_retained(self.object_name(META_NAME), data)
        return report

    def publish_copy(self, data: bytes, check: Callable[[], None]) -> None:
        """Publish a copied backup by writing `data` as its backupmeta.

        All other files must already be present. `check` is called before the write, and raises if
        the run may no longer publish. Raise StorageError or CorruptionError if a file is missing
        or the metadata is invalid.
        """
        with self._view(StoredObject.of_bytes(data)) as opened:
            source = f"{self.where}: {opened.name} to be written"
            meta = read_meta(opened.plaintext, source, self.open_index)
        # A public view lists the report, which the source may have lost.
        meta = replace(meta, files=tuple(e for e in meta.files if e.name != FULL_REPORT_NAME))
        self._storage.discard_staging(self.name)
        self._check_files(meta)
        check()
        self._retain_files(meta, check)
        self._storage.create_retained(self.object_name(META_NAME), data)

    def _retain_files(self, meta: BackupMeta, check: Callable[[], None]) -> None:
        """Protect the backup's files from deletion with object lock, if the storage uses it.

        This is done only when the backup is published, because an unfinished run may need to delete
        its files. The callback `check` raises if the run may no longer publish the backup.
        """
        if not self._storage.retains:
            return
        files = {self.object_name(file.name) for file in meta.files}
        map_concurrently(self._storage.retain, files)
        check()
        # These come last, because a run that resumes after an interruption here replaces them.
        map_concurrently(self._storage.retain, self._auxiliary_files())

    def _auxiliary_files(self) -> list[str]:
        """Return the object names of the report and the metadata index files."""
        excluded = {self.object_name(name) for name in (LOCK_NAME, TAGS_NAME, META_NAME)}
        start = len(self.object_name(""))
        names = [info.name for info in self.list_files() if info.name not in excluded]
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
                    (
                        f"{found}, but a file of {file.size} bytes was saved; the backup was not "
                        "published"
                    ),
                    "check whether another process modifies the backup directory",
                )

    def remove_unnamed(self, named: Collection[str]) -> None:
        """Delete the leftover SST files of failed or interrupted attempts to back up a key range.

        `named` are the names of the files that belong to the backup and are kept.
        """
        own = {self.object_name(name) for name in named}
        found = [info.name for info in self.list_files() if info.name.endswith(".sst")]
        self._storage.delete_all(name for name in found if name not in own)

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

    def delete(self) -> None:
        """Delete the backup's files, starting with backupmeta. This is idempotent.

        An interrupted deletion leaves an unfinished backup instead of a corrupt one. backup.lock is
        marked first and deleted last, so that no other run reuses the name or resumes the backup.
        Files that are not part of the backup are kept. Of a link, only the link is removed, because
        its target may belong to another repository.
        """
        if self._storage.link_target(self.name):
            self._storage.remove_folder(self.name)
            return
        lock, files = self.object_name(LOCK_NAME), self.list_deletable_files()
        with suppress(NoSpaceError):  # If it is interrupted then, the rest is pruned as a leftover.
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
    """A directory in a repository that may hold a backup, as found by `list_backups`.

    - `complete`: it has a backupmeta, so the backup is finished.
    - `modified`: the modification time of backupmeta, or else of backup.lock, in Unix seconds.

    A directory with neither file may not be a backup.
    """

    name: str
    complete: bool
    modified: float


def list_backups(storage: Storage) -> list[BackupEntry]:
    """List the finished and unfinished backups of a repository without reading their files.

    Directories with invalid backup names, and those that this user may not read, are skipped.
    """
    entries = []
    for name in storage.list_folders():
        try:
            backup_dir = BackupDir(storage, name)
            meta = storage.stat(backup_dir.object_name(META_NAME))
            lock = storage.stat(backup_dir.object_name(LOCK_NAME))
        except (UsageError, DeniedError):
            continue
        newest = meta or lock
        entries.append(BackupEntry(name, meta is not None, newest.modified if newest else 0.0))
    return entries
