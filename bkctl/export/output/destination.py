"""The folder that an export goes to: taken by one run, whole once it has its `metadata`.

    backup.lock     who began it, and with what settings: it goes when all is written
    running.lock    who writes there now (`bkctl.repository.locking.lease`)
    checkpoint/     the ranges that are finished, for a run that takes the export up again
    wide.json       columns that need a type of their own (`bkctl.export.formats.arrow`)
    metadata        written last

To the storage an export is a folder like a backup's, so that it is made, sent and taken up again as
one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgspec

from bkctl.backup.finalize.resume import claim_info, keep_finished
from bkctl.errors import StorageError, UsageError
from bkctl.export.model.file_names import METADATA
from bkctl.regions.plan import BackupRange
from bkctl.repository.backup_dir.checkpoint import FinishedRange, remove_checkpoints
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.names import LOCK_NAME, META_NAME
from bkctl.repository.catalog.summary import settings_in
from bkctl.repository.locking.lock import Lockable, RepositoryLock, repository_lock
from bkctl.repository.locking.owner import parse_holder
from bkctl.storage.base import Storage

_COMMAND = "export"
_RUNNING, _WIDE = "running.lock", "wide.json"
_SHOWN = {
    "backups": "the backups",
    "cluster_id": "the cluster",
    "end_ts": "--at",
    "sha256": "backupmeta of SHA-256",
    "stores": "the stores",
}
"""What people call settings that are no options of the same name."""

Wide = dict[int, frozenset[int]]
"""Columns by the ids of their tables."""


class Destination:
    """The folder, and what a run does there."""

    def __init__(self, storage: Storage, name: str) -> None:
        self.storage, self.name = storage, name
        self.backup_dir = BackupDir(storage, name)
        self._lock: RepositoryLock | None = None

    @property
    def where(self) -> str:
        """The folder, for messages."""
        return self.storage.url if self.storage.discards else f"{self.storage.url}/{self.name}"

    def begun(self) -> Mapping[str, object]:
        """The settings of an unfinished export that lies here; empty if there is none."""
        claim = self.backup_dir.read_claim() or b""
        return settings_in(claim) if parse_holder(claim).command == _COMMAND else {}

    def begun_backup(self) -> str | None:
        """The backup that an unfinished export is of; None if there is none."""
        backups = self.begun().get("backups")
        return str(backups[-1]) if isinstance(backups, list) and backups else None

    @contextlib.contextmanager
    def taken(
        self, settings: Mapping[str, object], notify: Callable[[str], None], *, resumes: bool
    ) -> Iterator[None]:
        """The folder is this run's within the block.

        Raises UsageError where it is not free, or was begun otherwise, RepositoryLockedError where
        another run writes there. `notify` is told of a lock that a dead run has left.
        """
        if self.is_begun(resumes=resumes):
            self._check_same(settings)
        else:
            self.backup_dir.claim(claim_info(_COMMAND, settings))
        of = Lockable(self._named(_RUNNING), f"the export {self.name}")
        with repository_lock(self.storage, _COMMAND, notify=notify, of=of) as self._lock:
            yield

    def is_begun(self, *, resumes: bool) -> bool:
        """Whether there is something to take up; UsageError where anything is in the way."""
        present = {info.name.removeprefix(self._named("")) for info in self.backup_dir.list_files()}
        if METADATA in present:
            raise UsageError(f"{self.where}: holds a whole export already; give another --to")
        if not present:
            return False
        if META_NAME in present or not self.begun():
            raise UsageError(f"{self.where}: is not empty ({min(present)}); give another --to")
        if not resumes:
            raise UsageError(
                f"{self.where}: holds an unfinished export; --resume goes on with it, or give "
                "another --to"
            )
        return True

    def _check_same(self, settings: Mapping[str, object]) -> None:
        begun = self.begun()
        for name in dict.fromkeys([*settings, *begun]):
            if begun.get(name) != settings.get(name):
                shown = _SHOWN.get(name, f"--{name.replace('_', '-')}")
                raise UsageError(
                    f"{self.where}: was begun with {shown} {_text(begun.get(name))}, now it is "
                    f"{_text(settings.get(name))}; give the same, or another --to"
                )

    def wide(self) -> Wide:
        """The columns that an earlier run has found to need it."""
        if self.storage.stat(self._named(_WIDE)) is None:
            return {}
        return msgspec.json.decode(self.storage.read(self._named(_WIDE)), type=Wide)

    def keep_finished(
        self, ranges: Sequence[BackupRange], is_raw: bool, wide: Wide
    ) -> list[FinishedRange]:
        """What earlier runs have finished of a plan; all else goes, but what is `wide` stays."""
        own = (_RUNNING, _WIDE)
        finished = keep_finished(self.storage, self.backup_dir, ranges, is_raw, others=own)
        if wide:
            self.storage.write(self._named(_WIDE), msgspec.json.encode(wide))
        return finished

    def remove(self, names: Iterable[str]) -> None:
        """Remove files."""
        self.storage.delete_all(map(self._named, names))

    def write(self, name: str, text: str) -> None:
        """Write a small file."""
        self.storage.write(self._named(name), text.encode())

    def read(self, name: str) -> str:
        """Read one."""
        return self.storage.read(self._named(name)).decode(errors="replace")

    def finish(self, metadata: str, named: Iterable[str]) -> None:
        """Make the export whole, which has the files `named`; what only runs need goes.

        Raises StorageError where one of them is not there, or another run has taken the folder.
        """
        if self.storage.discards:
            return
        wanted = {self._named(each) for each in named}
        self.storage.discard_staging(self.name)
        found = {info.name for info in self.backup_dir.list_files()}
        if missing := sorted(wanted - found):
            raise StorageError(f"{self.where}: {missing[0]} is gone; check what else writes there")
        if self._lock is not None:
            self._lock.check()
        others = found - wanted - {self._named(LOCK_NAME), self._named(_RUNNING)}
        self.storage.delete_all(name for name in others if "/checkpoint/" not in name)
        self.write(METADATA, metadata)
        remove_checkpoints(self.storage, self.name)
        self.remove([LOCK_NAME])

    def _named(self, file: str) -> str:
        return f"{self.name}/{file}"


def _text(value: object) -> str:
    if isinstance(value, list):
        return ", ".join(map(str, value)) or "none"
    return "none" if value in (None, "") else f"{value}"
