"""The catalogue: all that a repository holds, backup by backup.

URL/<name>/backupmeta ...     a repository, each folder a backup (or an unfinished one)
URL/backupmeta ...            a single backup, as br writes it; it counts as one of that name
                              which its folder (or bucket) has
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from urllib.parse import urlsplit

from msgspec import Struct

from bkctl.errors import StorageError, UsageError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.names import (
    LATEST,
    LOCKS_FOLDER,
    META_NAME,
    REPOSITORY_LOCK_NAME,
    check_backup_name,
)
from bkctl.repository.catalog.chain import Chains, check_has_snapshot
from bkctl.repository.catalog.latest import scope_warnings
from bkctl.repository.catalog.summary import BackupState, BackupSummary, damaged, summarize
from bkctl.storage.base import ObjectInfo, Storage, read_many

_UNNAMED = "backup"
# With as many, of which each has what it may, a catalogue and what is shown of it take 100 MiB.
MAX_FOLDERS = 30_000
MAX_TEXTS = 4 << 20


class RootBackupDir(BackupDir):
    """A backup that lies directly at the storage's URL, in no folder of its own."""

    def object_name(self, file_name: str) -> str:
        """Give the name under which the storage knows a file of this backup: its own."""
        return file_name

    def list_files(self) -> tuple[ObjectInfo, ...]:
        """List all objects of the storage, except the locks of runs that are writing there."""
        locks = (REPOSITORY_LOCK_NAME, f"{LOCKS_FOLDER}/")
        return tuple(info for info in self._storage.list() if not info.name.startswith(locks))


class Catalog(Struct, frozen=True):
    """A repository's backups, sorted by name, and which build on which; `url` may be shown."""

    url: str
    backups: tuple[BackupSummary, ...]
    chains: Chains

    @classmethod
    def of(cls, url: str, backups: Iterable[BackupSummary]) -> Catalog:
        """The catalogue of these backups."""
        by_name = tuple(sorted(backups, key=lambda backup: backup.name))
        return cls(url, by_name, Chains(url, by_name))

    @property
    def damaged(self) -> tuple[BackupSummary, ...]:
        """The backups whose description cannot be read."""
        return tuple(backup for backup in self.backups if backup.state is BackupState.DAMAGED)

    def of_store(self, store_id: int) -> Catalog:
        """What there is of one store alone, and what that builds on."""
        found: dict[str, BackupSummary] = {}
        for backup in self.backups:
            line = self.chains.line_of(backup) if backup.is_of(store_id) else ()
            found |= {each.name: each for each in line}
        return Catalog.of(self.url, found.values())

    def resolve(
        self,
        name: str | None = None,
        at: int | None = None,
        *,
        prefer_whole: bool = False,
        store_id: int | None = None,
    ) -> list[BackupSummary]:
        """The backups to restore, in order, for a name, `latest` (the default) or a timestamp.

        `at` (a TSO) means the newest backup that ends there or before. With `prefer_whole`, the
        newest that is not limited to some keys, if there is one. With `store_id`, the newest of
        that store; a name needs none. One of the result may be damaged. Raises UsageError where
        there is no such backup, or one that it needs is missing.
        """
        chains = self.chains
        if at is not None:
            backup = chains.find_at(at, prefer_whole=prefer_whole, store_id=store_id)
        else:
            backup = chains.find(name or "latest", prefer_whole=prefer_whole, store_id=store_id)
        check_has_snapshot(self.url, backup)
        return self.chains.chain_of(backup)

    def choice_warnings(
        self,
        chosen: BackupSummary,
        name: str | None = None,
        at: int | None = None,
        *,
        store_id: int | None = None,
    ) -> tuple[str, ...]:
        """Return warnings about the backups that `latest` or `at` skipped in favor of `chosen`.

        They name backups of other scopes, and encrypted ones. There are none if `name` chose it.
        """
        if name not in (None, LATEST):
            return ()
        candidates = [
            backup
            for backup in self.chains.oldest_first
            if backup.is_whole
            and backup.facts.mode == chosen.facts.mode
            and (store_id is None or backup.is_of(store_id))
            and (backup.facts.end_ts or 0) <= (at or MAX_TS)
        ]
        encrypted = (
            f"backup {backup.name} was skipped and may be newer: it is {backup.remark}"
            for backup in self.backups
            if backup.state is BackupState.ENCRYPTED
        )
        return (*scope_warnings(chosen, candidates), *encrypted)

    def passed_over(
        self,
        chain: Sequence[BackupSummary],
        name: str | None = None,
        at: int | None = None,
        *,
        store_id: int | None = None,
    ) -> tuple[str, ...]:
        """Names the damaged backups that may be newer than the `chain` that `resolve` gave."""
        if name not in (None, LATEST):
            return ()
        end_ts = chain[-1].facts.end_ts or 0
        return tuple(
            backup.name
            for backup in self.damaged
            if backup not in chain
            and (store_id is None or backup.facts.store_id in (None, store_id))
            and (backup.facts.end_ts is None or end_ts < backup.facts.end_ts <= (at or MAX_TS))
        )


def skipped_warning(name: str) -> str:
    """Return the warning about a corrupt backup that may be newer than the chosen one."""
    return f"backup {name} is damaged and was passed over; see bkctl list"


def read_catalog(storage: Storage, *, to_show: bool = False) -> Catalog:
    """Read what a repository holds; folders that cannot be a backup's by name are passed over.

    Damage is told in the summaries. Raises StorageError where the storage fails or is not there.
    With `to_show` a single folder that cannot be read is no reason to say nothing of the others: it
    is told as damaged. Where nothing is decided by it, that is.
    """
    folders = [BackupDir(storage, name) for name in backup_folders(storage)]
    is_single = storage.stat(META_NAME) is not None
    if is_single:
        # The folders beside a backupmeta mostly hold its files, one for each store.
        folders = [folder for folder in folders if folder.is_complete()]
        folders.append(RootBackupDir(storage, root_name(storage)))
    if len(folders) > MAX_FOLDERS:
        raise UsageError(
            f"{storage.url}: holds {len(folders)} folders, and a repository {MAX_FOLDERS} at most; "
            "give the URL of one below it"
        )
    summaries = _Summaries(storage)
    backups = read_many(summaries.take_up if to_show else summaries.take_sound, folders)
    if backups and all(summaries.failures.get(backup.name) for backup in backups):
        raise summaries.failures[backups[0].name]
    return Catalog.of(storage.url, backups)


def backup_folders(storage: Storage) -> list[str]:
    """The names of all folders that may be a backup's."""
    return [name for name in storage.list_folders() if _is_usable(name)]


class _Summaries:
    """Summaries of a repository's folders, and how much memory their texts take together."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._room = MAX_TEXTS
        self._lock = threading.Lock()
        self.failures: dict[str, StorageError] = {}

    def take_sound(self, folder: BackupDir) -> BackupSummary:
        """Summarize a folder; raises StorageError."""
        summary = summarize(self._storage, folder)
        with self._lock:
            self._room -= summary.weight
            fits = self._room >= 0
        if fits:
            return summary
        return damaged(folder.name, "its texts are too long to be shown beside the others'")

    def take_up(self, folder: BackupDir) -> BackupSummary:
        """Summarize a folder; a failure is told in the summary."""
        try:
            return self.take_sound(folder)
        except StorageError as e:
            self.failures[folder.name] = e
            return damaged(folder.name, str(e))


def open_backup(storage: Storage, name: str) -> BackupDir:
    """Give the place of a backup that the catalogue names; UsageError for what can be no name."""
    if storage.stat(META_NAME) is not None and name == root_name(storage):
        return RootBackupDir(storage, name)
    return BackupDir(storage, name)


def root_name(storage: Storage) -> str:
    """The name of a backup that lies directly at the storage's URL: its folder's or bucket's."""
    scheme, _, place = storage.url.partition("://")
    if scheme != "local":
        parts = urlsplit(storage.url)
        place = f"{parts.netloc}{parts.path}"
    name = place.rstrip("/").rpartition("/")[2]
    return name if _is_usable(name) else _UNNAMED


def _is_usable(name: str) -> bool:
    try:
        check_backup_name(name)
    except UsageError:
        return False
    return True
