"""Copy one backup byte for byte, hashing each file as it is read and writing backupmeta last.

The target directory is first reserved with the source's backup.lock or, for a backup of br, with
the hash of its backupmeta. An interrupted copy is resumed by the next one, which keeps files with
the right size and hash. The copy is not a usable backup until the last step.
"""

from __future__ import annotations

import hashlib
import json
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, TypeGuard

from msgspec import Struct

from bkctl.codec.crc32c import crc32c
from bkctl.errors import CancelledError, StorageError, UsageError
from bkctl.process.files.access import FILE_MODE
from bkctl.process.folders import temp_file_failure
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.stored_backup import FILES_NAME, FULL_REPORT_NAME
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.encrypted_meta import EncryptedMetaError
from bkctl.repository.backupmeta.names import LOCK_NAME, META_NAME, REPORT_NAME, TAGS_NAME
from bkctl.repository.catalog.entries.claim import Claim, parse_claim, settings_in
from bkctl.repository.catalog.entries.summarize import cache_summary
from bkctl.repository.locking.owner import this_process
from bkctl.repository.retention.base_locks import retain_bases
from bkctl.storage.base import (
    NotFoundError,
    RandomReader,
    Storage,
    UnreadableFileError,
    map_concurrently,
    open_whole,
)
from bkctl.verify.files.file import Finding
from bkctl.verify.files.metadata import CheckedMetadata, check_metadata

_CHUNK = 1 << 20
_SETTING = "copy_of"


class WantedFile(Struct, frozen=True):
    """A file to copy; `size` is 0 and `sha256` is empty if unknown."""

    name: str
    size: int = 0
    sha256: bytes = b""


class CopyContext(Struct, frozen=True):
    """The temporary directory and the callbacks that are used while backups are copied.

    - `take`: called with the byte count before each read, to apply the rate limit.
    - `report_bytes`: receives the size of each finished file.
    - `is_cancelled`: returns whether to stop copying.
    """

    folder: Path
    take: Callable[[int], None]
    report_bytes: Callable[[int], None]
    is_cancelled: Callable[[], bool]
    is_throttled: bool = False


class BackupCopy:
    """Copies one backup to another repository.

    The backup is read from the directory `own` and written to the directory `theirs`, which is in
    the repository `target`. The attribute `kept` counts the files that were skipped because an
    interrupted copy had already transferred them, and `warnings` names the source's damage that did
    not stop the copy.
    """

    def __init__(
        self, own: BackupDir, theirs: BackupDir, target: Storage, context: CopyContext
    ) -> None:
        self._source_dir, self._target_dir, self._target, self._context = (
            own,
            theirs,
            target,
            context,
        )
        self._staging = context.folder
        self._sizes: dict[str, int] = {}
        self._findings: list[Finding] = []
        self._counting = threading.Lock()
        self.kept = 0
        self.warnings: list[str] = []

    def run(self, check: Callable[[], None], bases: Iterable[str]) -> tuple[Finding, ...]:
        """Copy the backup's files, and write backupmeta last, which makes the copy usable.

        Return the problems found in the source backup; if there are any, backupmeta is not written.
        `check` is called just before it is written, and raises if the copy must not continue, for
        example because the repository lock was lost. `bases` names the backups that it depends on.

        Raise UsageError if the target directory belongs to a different backup or copy. StorageError
        and CancelledError propagate.
        """
        try:
            description = check_metadata(self._source_dir, schemas=True)
        except EncryptedMetaError:  # A repository can have backups of several keys.
            self._source_dir = self._source_dir.without_key()
            self._target_dir = self._target_dir.without_key()
            if not self._source_dir.is_marked():
                raise
            description = check_metadata(self._source_dir, schemas=True)
        stored = description.stored
        spared = {each.file: each for each in self._dispensable(description)}
        findings = tuple(e for e in _blocking_findings(description) if e.file not in spared)
        if findings or stored is None:
            return findings
        claim = self._source_dir.read_stored_claim()
        self._claim_or_resume(claim, stored.sha256)
        self._sizes = {info.name: info.size for info in self._target_dir.list_files()}
        self._staging = self._target.staging_dir(self._target_dir.name) or self._context.folder
        public = {REPORT_NAME, FILES_NAME}
        is_renewed = stored.trust is Trust.AUTHENTICATED and bool(public & spared.keys())
        skipped = spared.keys() | (public if is_renewed else set())
        files = (each for each in _files_to_copy(description) if each.name not in skipped)
        map_concurrently(self._copy_if_needed, enumerate(files))
        if self._findings:
            return tuple(self._findings)
        self._copy_optional((TAGS_NAME,) if is_renewed else (REPORT_NAME, TAGS_NAME))
        if is_renewed and description.report is not None:
            sealed_claim = self._source_dir.published_claim() or b""
            self._target_dir.write_public_files(stored, description.report, sealed_claim)
        if _identifies_run(claim) and self._target_dir.read_stored_claim() != claim:
            # An earlier release has started this copy.
            self._target.write(self._target_dir.object_name(LOCK_NAME), claim)
        with self._source_dir.open_file(META_NAME) as reader:
            meta = reader.read_at(0, reader.size)
        if hashlib.sha256(meta).digest() != stored.sha256:
            return (Finding(META_NAME, None, "the file changed while the backup was being copied"),)
        retain_bases(self._target, bases)
        self._target_dir.publish_copy(meta, check)
        cache_summary(self._target_dir)
        for name, finding in spared.items():
            result = "has a new one" if is_renewed and name in public else "is usable without it"
            self.warnings.append(f"backup {self._source_dir.name}: {finding}; the copy {result}")
        return ()

    def _dispensable(self, description: CheckedMetadata) -> list[Finding]:
        """Return the problems in those files of an encrypted backup that a restore can do without.

        With the key, each of the two reports stands in for the other. Without it, the list of files
        must be readable and agree with the directory.
        """
        stored, own = description.stored, self._source_dir
        names = {FULL_REPORT_NAME, REPORT_NAME}
        if stored is None or stored.trust is Trust.UNAUTHENTICATED:
            return []
        lost = {each for each in names if own.storage.stat(own.object_name(each)) is None}
        if stored.trust is Trust.AUTHENTICATED:
            names = {FILES_NAME, REPORT_NAME, *lost} if description.report else set()
        else:
            is_unlisted = any(each.endswith(".sst") for each in description.extra_files)
            names = set() if lost == names or (REPORT_NAME in lost and is_unlisted) else lost
        return [each for each in description.findings if each.file in names]

    def _claim_or_resume(self, claim: bytes | None, sha256: bytes) -> None:
        """Reserve the target directory, or resume an earlier copy of the same backup."""
        found = self._target_dir.read_stored_claim()
        if found is not None and (parse_claim(found) or Claim()).is_deleted:
            # The deleting run is no longer alive, because this run holds the repository lock.
            self._target_dir.delete()
            found = None
        if found is None and _identifies_run(claim):
            self._target_dir.claim(claim)
        elif found is None:
            settings = {"settings": {_SETTING: sha256.hex()}}
            info = this_process("copy", time.time()).identity() | settings
            self._target_dir.claim(json.dumps(info).encode())
        elif _source_hash(found) != sha256.hex() and not (
            found == claim and _identifies_run(claim)
        ):
            raise UsageError(
                f"cannot copy the backup: {self._target_dir.where} is unfinished, and is not a "
                f"copy of the source backup; remove it with bkctl delete {self._target_dir.name}, "
                "or copy to another repository"
            )

    def _copy_if_needed(self, numbered: tuple[int, WantedFile]) -> None:
        number, file = numbered
        if self._findings:
            return
        if self._is_already_copied(file):
            with self._counting:
                self.kept += 1
        elif what := self.copy_file(file, self._staging / f"{number:08d}"):
            self._findings.append(Finding(file.name, None, what))
            return
        self._context.report_bytes(file.size)

    def _copy_optional(self, names: Iterable[str]) -> None:
        """Copy the files `names`, or remove them from the target if the source has none."""
        for name in names:
            try:
                self._source_dir.open_file(name).close()
            except NotFoundError:
                if self._target_dir.object_name(name) in self._sizes:
                    self._target.delete(self._target_dir.object_name(name))
                continue
            # The file was intact when the repository was listed, so this is no finding.
            if what := self.copy_file(WantedFile(name), self._staging / name):
                raise StorageError(f"{self._source_dir.where}: {name} {what}; run copy again")

    def _is_already_copied(self, file: WantedFile) -> bool:
        """Return whether the target already has the file with the right size and hash."""
        size = self._sizes.get(self._target_dir.object_name(file.name))
        if size is None or not file.sha256 or size != (file.size or size):
            return False
        digest = hashlib.sha256()
        with open_whole(self._target_dir.open_file, file.name, size) as reader:
            for _ in self._read_chunks(reader, digest):
                pass
        return digest.digest() == file.sha256

    def copy_file(self, file: WantedFile, path: Path) -> str:
        """Copy one backup file to the target and verify it, using `path` as a temporary file.

        Return a description of what is wrong with the file, or an empty string on success.
        """
        try:
            with open_whole(
                self._source_dir.open_file,
                file.name,
                file.size,
                is_throttled=self._context.is_throttled,
            ) as reader:
                digest, size, crc = hashlib.sha256(), reader.size, 0
                expected_crc = None if file.sha256 else reader.crc32c
                with open(path, "wb", opener=_private) as local:
                    for data in self._read_chunks(reader, digest, self._context.take):
                        local.write(data)
                        crc = crc if expected_crc is None else crc32c(data, crc)
        except NotFoundError:
            return "is missing"
        except UnreadableFileError as e:
            return e.FINDING
        except OSError as e:
            raise temp_file_failure(path, e) from None
        if expected_crc not in (None, crc):
            raise StorageError(
                f"{self._source_dir.where}: {file.name} was corrupted during download; check the "
                "network, and run copy again"
            )
        if file.size and size != file.size:
            return (
                f"the file has {size} bytes, backupmeta says {file.size}; it is truncated or "
                "was replaced"
            )
        if file.sha256 and digest.digest() != file.sha256:
            return "the file's SHA-256 does not match backupmeta"
        self._save(file.name, path)
        return ""

    def _save(self, file_name: str, path: Path) -> None:
        name = self._target_dir.object_name(file_name)
        if not file_name.startswith((META_NAME, REPORT_NAME, TAGS_NAME)):
            self._target.save_file(name, path)
            return
        # Metadata must not get the storage class of data files, which can be an archive.
        try:
            data = path.read_bytes()
            if self._sizes.get(name) != len(data) or self._target.read(name) != data:
                self._target.write(name, data)
            path.unlink()
        except OSError as e:
            raise temp_file_failure(path, e) from None

    def _read_chunks(
        self, reader: RandomReader, digest: Any, take: Callable[[int], None] = lambda nbytes: None
    ) -> Iterator[bytes]:
        for offset in range(0, reader.size, _CHUNK):
            if self._context.is_cancelled():
                raise CancelledError(
                    0, "the files copied so far are kept; run the copy again to resume"
                )
            take(min(_CHUNK, reader.size - offset))
            data = reader.read_at(offset, _CHUNK)
            digest.update(data)
            yield data


def _blocking_findings(description: CheckedMetadata) -> Iterator[Finding]:
    """Yield the problems in a backup's metadata check that affect files to be copied."""
    meta, stored = description.meta, description.stored
    if meta is None or stored is None:
        yield from description.findings
        return
    own = {META_NAME, REPORT_NAME, *stored.index_names, *(file.name for file in meta.files)}
    own.update(each.name for each in description.statistics)
    yield from (finding for finding in description.findings if finding.file in own)


def _files_to_copy(description: CheckedMetadata) -> Iterator[WantedFile]:
    """Yield every file that backupmeta refers to: data, statistics and index files."""
    meta, stored = description.meta, description.stored
    assert meta is not None
    assert stored is not None
    for file in meta.files:
        yield WantedFile(file.name, file.size, file.sha256)
    # br records the hash of an encrypted metadata file's plaintext, which was verified already.
    for each in description.statistics:
        yield WantedFile(each.name, each.size, b"" if each.cipher_iv else each.sha256)
    unopened = () if meta.tables is None else meta.tables.unopened
    hashes = {each.name: each.sha256 for each in unopened if not each.cipher_iv}
    hashes |= {each.name: each.sha256 for each in description.listed}
    # Indexes are compared with their hashes as they are read, before the copy is published.
    yield from (WantedFile(name, 0, hashes.get(name, b"")) for name in stored.index_names)


def _source_hash(claim: bytes) -> object:
    """Return the hash that identifies the source of an unfinished copy, or None if there is none.

    When a copy starts, it records the hash of the source's backupmeta in the target's backup.lock
    file. `claim` is the content of that file.
    """
    return settings_in(claim).get(_SETTING)


def _identifies_run(claim: bytes | None) -> TypeGuard[bytes]:
    """Return whether `claim`, the content of a backup.lock file, can tell two backups apart.

    A backup.lock written by br cannot, because br writes the same text for every backup.
    """
    return claim is not None and parse_claim(claim) != Claim()


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, FILE_MODE)
