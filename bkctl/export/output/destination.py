"""Manages the directory of an export: locks it, tracks progress, and marks it as complete.

    backup.lock     the process that started the export, and its settings; removed at the end
    running.lock    the process that is writing now (`bkctl.repository.locking.lease`)
    checkpoint/     the finished key ranges, for `--resume`
    wide.json       columns that need a wider type (`bkctl.export.formats.arrow`)
    metadata        written last

The directory is laid out like a backup's, so that the same code creates, uploads and resumes it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from bkctl import __version__
from bkctl.errors import StorageError, UsageError
from bkctl.export.model.file_names import METADATA
from bkctl.regions.plan import BackupRange
from bkctl.repository.backup_dir.checkpoint import FinishedRange, remove_checkpoints
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.names import LOCK_NAME, META_NAME
from bkctl.repository.catalog.entries.claim import settings_in
from bkctl.repository.locking.lock import Lockable, RepositoryLock, repository_lock
from bkctl.repository.locking.owner import parse_holder
from bkctl.source.checkpoints import claim_info, keep_finished
from bkctl.storage.base import Storage
from bkctl.user_data import private
from bkctl.verdict.notice import Notify

_COMMAND = "export"
_RUNNING, _WIDE = "running.lock", "wide.json"
_SETTING_LABELS = {
    "backups": "the backups",
    "cluster_id": "the cluster",
    "end_ts": "--at",
    "keys": "the checksum of the selected key ranges",
    "lost_keys": "the checksum of the lost key ranges",
    "rows_by_id": "the export of rows by table ID set to",
    "sha256": "backupmeta of SHA-256",
    "stores": "the stores",
}
"""The names in messages of the settings that have no option of the same name."""

Wide = dict[int, frozenset[int]]
"""Maps a table ID to the IDs of its columns that need a wider type."""


class Destination:
    """The directory of an export, with the operations to lock, resume and complete it."""

    def __init__(self, storage: Storage, name: str) -> None:
        self.storage, self.name = storage, name
        self.backup_dir = BackupDir(storage, name)
        self._lock: RepositoryLock | None = None

    @property
    def where(self) -> str:
        """The URL of the directory, for messages."""
        url = self.storage.url
        place, *query = (url,) if url.startswith("local:") else url.partition("?")
        return url if self.storage.discards else f"{place}/{self.name}{''.join(query)}"

    def saved_settings(self) -> Mapping[str, object]:
        """Return the settings of this directory's unfinished export, or {} if there is none."""
        claim = self.backup_dir.read_claim() or b""
        return settings_in(claim) if parse_holder(claim).command == _COMMAND else {}

    @contextlib.contextmanager
    def taken(
        self, settings: Mapping[str, object], notify: Notify, *, resumes: bool
    ) -> Iterator[None]:
        """Lock the export directory for this process until the `with` block ends.

        An empty directory starts a new export, whose options, `settings`, are saved there. A
        directory with an unfinished export is accepted only if `resumes` is set and the saved
        options are the same. Any other directory raises UsageError.

        Raise RepositoryLockedError if another process is writing to the directory. `notify` is
        called with a message for the user if a stale lock is found.
        """
        if self.is_started(resumes=resumes):
            self._check_same(settings)
        else:
            self.backup_dir.claim(claim_info(_COMMAND, settings))
        lockable = Lockable(self._named(_RUNNING), f"the export {self.name}")
        with repository_lock(self.storage, _COMMAND, notify=notify, of=lockable) as self._lock:
            yield

    def is_started(self, *, resumes: bool) -> bool:
        """Return True if the directory holds an unfinished export, and False if it is empty.

        Raise UsageError if it holds anything else. An unfinished export also raises UsageError
        unless `resumes` is set and this release began it.
        """
        present = {info.name.removeprefix(self._named("")) for info in self.backup_dir.list_files()}
        if METADATA in present:
            raise UsageError(
                f"{self.where}: the directory already holds a complete export; specify "
                "another directory with --to"
            )
        if not present:
            return False
        if META_NAME in present or not self.saved_settings():
            raise UsageError(
                f"{self.where}: the directory is not empty ({private(min(present))}); specify a "
                "new or empty directory with --to for the export"
            )
        if (release := parse_holder(self.backup_dir.read_claim() or b"").bkctl) != __version__:
            raise UsageError(
                f"{self.where}: the directory holds an unfinished export of bkctl "
                f"{release or 'of another release'}, which {__version__} cannot resume. To start "
                "again, delete the directory, or specify another one with --to"
            )
        if not resumes:
            raise UsageError(
                f"{self.where}: the directory holds an unfinished export; pass --resume to "
                "continue it, or specify another directory with --to"
            )
        return True

    def check_preview(self, settings: Mapping[str, object], *, resumes: bool) -> None:
        """Raise the UsageError of `taken`, except for the settings that depend on a log's rows."""
        if self.is_started(resumes=resumes):
            saved = self.saved_settings()
            unknown = {e: saved.get(e) for e in ("sha256", "keys", "lost_keys", "rows_by_id")}
            self._check_same({**settings, **unknown})

    def _check_same(self, settings: Mapping[str, object]) -> None:
        saved = self.saved_settings()
        for name in dict.fromkeys([*settings, *saved]):
            if saved.get(name) != settings.get(name):
                label = _SETTING_LABELS.get(name, f"--{name.replace('_', '-')}")
                was, now = _text(saved.get(name)), _text(settings.get(name))
                if name in ("filter", "partition", "accounts"):
                    was, now = private(was), private(now)
                raise UsageError(
                    f"{self.where}: cannot resume the export: it was started with {label} "
                    f"{was}, but this run has {now}. Use "
                    "the original settings, or specify another directory with --to"
                )

    def wide(self) -> Wide:
        """Return the columns that an interrupted export found not to fit their usual Parquet type.

        For example, a DATE column that contains 0000-00-00 must be written as text. The result maps
        each table ID to column IDs.
        """
        if self.storage.stat(self._named(_WIDE)) is None:
            return {}
        return msgspec.json.decode(self.storage.read(self._named(_WIDE)), type=Wide)

    def keep_finished(
        self, ranges: Sequence[BackupRange], is_raw: bool, wide: Wide
    ) -> list[FinishedRange]:
        """Prepare to resume an interrupted export, and return the key ranges that are already done.

        `ranges` are all key ranges of the export; the files of the unfinished ones are deleted.
        `wide` maps table IDs to the columns whose values do not fit their usual Parquet type. It is
        saved in the directory in case the export is interrupted again.
        """
        own = (_RUNNING, _WIDE)
        finished = keep_finished(self.storage, self.backup_dir, ranges, is_raw, others=own)
        if wide:
            self.storage.write(self._named(_WIDE), msgspec.json.encode(wide))
        return finished

    def remove(self, names: Iterable[str]) -> None:
        """Delete the named files from the export directory."""
        self.storage.delete_all(map(self._named, names))

    def write(self, name: str, text: str) -> None:
        """Write a small text file into the export directory."""
        self.storage.write(self._named(name), text.encode())

    def read(self, name: str) -> str:
        """Return the contents of a small text file in the export directory."""
        return self.storage.read(self._named(name)).decode(errors="replace")

    def finish(self, metadata: str, named: Iterable[str]) -> None:
        """Mark the export as complete by writing the text `metadata` to the file of that name.

        `named` has the names of the files that make up the export; all other files in the directory
        are deleted. Raise StorageError if one of the export's files is missing, or if another
        process has taken over the directory's lock.
        """
        if self.storage.discards:
            return
        wanted = {self._named(each) for each in named}
        self.storage.discard_staging(self.name)
        found = {info.name for info in self.backup_dir.list_files()}
        if missing := sorted(wanted - found):
            raise StorageError(
                f"{self.where}: cannot complete the export: {private(missing[0])} is gone, "
                "although the export wrote this file. Check whether another process deletes files "
                "in this directory"
            )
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
