"""Copies one backup: its files as they are stored, each hashed as it comes, backupmeta last.

The folder in the target is claimed for this very backup first, by the hash of its description. A
copy that was cut off is taken up by the next one: what is there at its size and hash stays. Until
the last step it is no backup, and afterwards it is the same as the source's, byte for byte.
"""

from __future__ import annotations

import hashlib
import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeGuard

from msgspec import Struct

from bkctl.errors import CancelledError, StorageError, UsageError
from bkctl.maintain.check.file import Finding
from bkctl.maintain.check.metadata import Description, check_description
from bkctl.process.files.access import FILE_MODE
from bkctl.process.shortage import advice_on, reason_of
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.names import LOCK_NAME, META_NAME, REPORT_NAME, TAGS_NAME
from bkctl.repository.catalog.summary import Claim, parse_claim, settings_in
from bkctl.repository.locking.owner import this_process
from bkctl.storage.base import NotFoundError, RandomReader, Storage, side_by_side

_CHUNK = 1 << 20
_SETTING = "copy_of"


class WantedFile(Struct, frozen=True):
    """A file to be copied, `size` bytes as far as known; of what has no `sha256` none is known."""

    name: str
    size: int = 0
    sha256: bytes = b""


class Means(Struct, frozen=True):
    """What copying takes: `folder` for temporary files, who is asked for bytes (`take`), who is
    told of each file that is there (`tell`), and whether to go on (`is_cancelled`).
    """

    folder: Path
    take: Callable[[int], None]
    tell: Callable[[int], None]
    is_cancelled: Callable[[], bool]


class BackupCopy:
    """One backup on its way from `own`, in the source, to `theirs`, in the storage `target`.

    `kept` counts the files that an earlier copy had brought.
    """

    def __init__(self, own: BackupDir, theirs: BackupDir, target: Storage, means: Means) -> None:
        self._own, self._theirs, self._target, self._means = own, theirs, target, means
        self._staging = means.folder
        self._sizes: dict[str, int] = {}
        self._findings: list[Finding] = []
        self._counting = threading.Lock()
        self.kept = 0

    def run(self, check: Callable[[], None]) -> tuple[Finding, ...]:
        """Copy it and publish it; if anything is wrong with it, say what, and publish nothing.

        `check` is called right before it is published, to raise if this run may not. Raises
        UsageError where the folder is another run's, StorageError, CancelledError.
        """
        description = check_description(self._own, schemas=True)
        stored = description.stored
        findings = tuple(_relevant(description))
        if findings or stored is None:
            return findings
        claim = self._own.read_claim()
        self._begin(claim, stored.sha256)
        self._sizes = {info.name: info.size for info in self._theirs.list_files()}
        self._staging = self._target.staging_dir(self._theirs.name) or self._means.folder
        side_by_side(self._bring, enumerate(_files_of(description)))
        if self._findings:
            return tuple(self._findings)
        self._bring_notes()
        if _is_of_a_run(claim):
            self._target.write(self._theirs.object_name(LOCK_NAME), claim)
        with self._own.open_file(META_NAME) as reader:
            meta = reader.read_at(0, reader.size)
        if hashlib.sha256(meta).digest() != stored.sha256:
            return (Finding(META_NAME, None, "has changed while the backup was copied"),)
        self._theirs.publish_copy(meta, check)
        return ()

    def _begin(self, claim: bytes | None, sha256: bytes) -> None:
        """Take the name, or take up what an earlier copy of this very backup left."""
        found = self._theirs.read_claim()
        if found is not None and (parse_claim(found) or Claim()).is_deleted:
            # Whoever did that is dead, as the lock is ours.
            self._theirs.delete()
            found = None
        if found is None:
            settings = {"settings": {_SETTING: sha256.hex()}}
            info = this_process("copy", time.time()).identity() | settings
            self._theirs.claim(json.dumps(info).encode())
        elif _copied(found) != sha256.hex() and not (found == claim and _is_of_a_run(claim)):
            raise UsageError(
                f"{self._theirs.where} is unfinished, and no copy of this one; remove it with "
                f"bkctl delete {self._theirs.name}, or copy to another place"
            )

    def _bring(self, numbered: tuple[int, WantedFile]) -> None:
        number, file = numbered
        if self._findings:
            return
        if self._is_there(file):
            with self._counting:
                self.kept += 1
        elif what := self.copy_file(file, self._staging / f"{number:08d}"):
            self._findings.append(Finding(file.name, None, what))
            return
        self._means.tell(file.size)

    def _bring_notes(self) -> None:
        """The report, and what the backup is marked with; neither need be there."""
        for name in (REPORT_NAME, TAGS_NAME):
            try:
                self._own.open_file(name).close()
            except NotFoundError:
                self._target.delete(self._theirs.object_name(name))
                continue
            self.copy_file(WantedFile(name), self._staging / name)

    def _is_there(self, file: WantedFile) -> bool:
        """Whether an earlier copy has brought it, whole."""
        size = self._sizes.get(self._theirs.object_name(file.name))
        if size is None or not file.sha256 or size != (file.size or size):
            return False
        digest = hashlib.sha256()
        with self._theirs.open_file(file.name) as reader:
            for _ in self._pieces(reader, digest):
                pass
        return digest.digest() == file.sha256

    def copy_file(self, file: WantedFile, path: Path) -> str:
        """Copy a file by way of `path`, and compare it; what is wrong with it, or nothing."""
        try:
            with self._own.open_file(file.name) as reader:
                digest, size = hashlib.sha256(), reader.size
                with open(path, "wb", opener=_private) as local:
                    for data in self._pieces(reader, digest, self._means.take):
                        local.write(data)
        except NotFoundError:
            return "is missing"
        except OSError as e:
            raise StorageError(
                f"{e.filename or path}: cannot be written ({reason_of(e)}){advice_on(e)}, "
                "or give another --work-dir"
            ) from None
        if file.size and size != file.size:
            return f"has {size} bytes, backupmeta says {file.size}"
        if file.sha256 and digest.digest() != file.sha256:
            return "its SHA-256 is not the one in backupmeta"
        self._target.save_file(self._theirs.object_name(file.name), path)
        return ""

    def _pieces(
        self, reader: RandomReader, digest: Any, take: Callable[[int], None] = lambda nbytes: None
    ) -> Iterator[bytes]:
        for offset in range(0, reader.size, _CHUNK):
            if self._means.is_cancelled():
                raise CancelledError(0, "what was copied is kept for the next copy")
            take(min(_CHUNK, reader.size - offset))
            data = reader.read_at(offset, _CHUNK)
            digest.update(data)
            yield data


def _relevant(description: Description) -> Iterator[Finding]:
    """What is wrong with a backup but for files that are none of its: those stay behind."""
    meta, stored = description.meta, description.stored
    if meta is None or stored is None:
        yield from description.findings
        return
    own = {META_NAME, REPORT_NAME, *stored.index_names, *(file.name for file in meta.files)}
    own.update(each.name for each in description.statistics)
    yield from (finding for finding in description.findings if finding.file in own)


def _files_of(description: Description) -> Iterator[WantedFile]:
    """All that backupmeta names."""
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
    # Indexes are compared with their hashes as they are read, before the copy is published.
    yield from (WantedFile(name, 0, hashes.get(name, b"")) for name in stored.index_names)


def _copied(claim: bytes) -> object:
    """Which description a folder is claimed for, if by a copy."""
    return settings_in(claim).get(_SETTING)


def _is_of_a_run(claim: bytes | None) -> TypeGuard[bytes]:
    """Whether a claim tells who made it: that of br is the same for all backups."""
    return claim is not None and parse_claim(claim) != Claim()


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, FILE_MODE)
