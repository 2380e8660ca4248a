"""Load the metadata of a backup chain, check it for corruption, and compute its coverage."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.keys import KeySet
from bkctl.regions.keyspace import Keyspace, merge_keyspaces
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import check_key
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backup_dir.stored_backup import StoredMeta
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.encrypted_meta import EncryptedMetaError
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.chain_coverage import (
    ChainCoverage,
    ChainLink,
    chain_coverage,
    link_of,
)
from bkctl.repository.catalog.entries.summarize import summarize
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import open_backup
from bkctl.storage.base import Storage, read_many

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


_MANY_FILES = 20_000


class LoadedBackup(Struct, frozen=True):
    """The metadata and the report of one backup. A backup that br took has no report."""

    backup_dir: BackupDir
    stored: StoredMeta
    report: Report | None

    @property
    def name(self) -> str:
        return self.backup_dir.name

    @property
    def meta(self) -> BackupMeta:
        return self.stored.meta

    @property
    def is_plaintext(self) -> bool:
        """Whether the backup has unencrypted files, and is not this command's temporary backup."""
        is_stored = not self.backup_dir.storage.is_overlay(self.name)
        return is_stored and not all(file.cipher_iv for file in self.meta.files)


class LoadedChain:
    """The loaded metadata of all backups in a backup chain, oldest first."""

    def __init__(
        self,
        storage: Storage,
        backups: Sequence[LoadedBackup],
        summaries: Iterable[BackupSummary] = (),
    ) -> None:
        self._storage, self.backups = storage, tuple(backups)
        self._summaries = {summary.name: summary for summary in summaries}

    def without_newest(self) -> LoadedChain:
        """Return the chain that ends with the base of this chain's last backup."""
        return LoadedChain(self._storage, self.backups[:-1], self._summaries.values())

    @property
    def is_temporary(self) -> bool:
        """Whether the chain ends with this command's own backup, as with `--log`."""
        return self._storage.is_overlay(self.backups[-1].name)

    @cached_property
    def links(self) -> list[ChainLink]:
        """For each backup of the chain, oldest first, the key ranges that it contains."""
        return read_many(self._read_link, self.backups)

    @cached_property
    def coverage(self) -> ChainCoverage:
        """Which keys the backup chain can restore, and from which backup each is read."""
        return chain_coverage(self.links)

    @cached_property
    def keyspaces(self) -> tuple[Keyspace, ...]:
        """The API V2 keyspaces that the backups record, in ID order."""
        return merge_keyspaces(each.report.keyspaces for each in self.backups if each.report)

    def keyspaces_within(self, keys: KeySet) -> tuple[Keyspace, ...]:
        """Return the recorded keyspaces that overlap both `keys` and the backed-up key ranges."""
        if not self.keyspaces:
            return ()
        keys, is_raw = keys & self.coverage.complete_keys, self.backups[-1].meta.is_raw_kv
        return tuple(each for each in self.keyspaces if keys.within(each.key_range(is_raw=is_raw)))

    def require_key(self) -> None:
        """Raise UsageError if only the public files of a backup of the chain were read."""
        for each in self.backups:
            if each.stored.trust is Trust.PUBLIC:
                raise EncryptedMetaError(
                    f"{each.backup_dir.where} is encrypted; specify its key with --crypter.method "
                    "and --crypter.key or --crypter.key-file"
                )

    def check_key(self, cipher: Cipher | None) -> None:
        """Raise UsageError if the encryption key is missing or wrong for a backup of the chain."""
        self.require_key()
        for each in self.backups:
            check_key(each.backup_dir.where, each.backup_dir.open_file, each.meta.files, cipher)

    def check_plaintext(self, cipher: Cipher | None) -> tuple[str, ...]:
        """Return a warning if there is a key, but the chain has files that are not encrypted.

        Raise DamagedBackupError for such a backup that records the hash of an encrypted base, which
        no release writes. Early releases, and runs that did not see the base, record no hash.
        """
        plain = [each for each in self.backups if cipher is not None and each.is_plaintext]
        for base, each in pairwise(self.backups if plain else ()):
            is_named = each.report is not None and each.report.base_sha256 == base.stored.sha256
            if each.is_plaintext and is_named and self.summary(base).facts.key_check:
                raise DamagedBackupError(
                    f"backup {each.name} is not encrypted, although its base {base.name} is, so "
                    "bkctl has not written it",
                    remedy=f"Find out who has; use {base.name} instead",
                )
        return tuple(
            f"backup {each.name} is not encrypted, although a key is specified, so anybody who "
            "can write to the repository may have written it; check the backup's settings"
            for each in plain[-1:]
        )

    def summary(self, backup: LoadedBackup) -> BackupSummary:
        """Return the catalog's summary of one backup of the chain."""
        return self._summaries.get(backup.name) or summarize(self._storage, backup.backup_dir)

    def _read_link(self, backup: LoadedBackup) -> ChainLink:
        facts = self.summary(backup).facts
        has_filter = bool(facts.filter_rules)
        return link_of(
            backup.backup_dir, backup.meta, backup.report, facts.window, has_filter=has_filter
        )


def load_backup(backup_dir: BackupDir) -> LoadedBackup:
    """Read a backup's metadata and report, and check the metadata against the recorded SHA-256.

    Raise CorruptionError if either is corrupt, UsageError if the backup is missing or unfinished,
    and StorageError if the storage fails.
    """
    stored, report = backup_dir.load_meta(), backup_dir.read_report()
    if corruption_message := stored.damage(report):
        raise CorruptionError(f"{backup_dir.where}: {META_NAME}: {corruption_message}")
    return LoadedBackup(backup_dir, stored, report)


def load_chain(
    storage: Storage,
    backups: Sequence[BackupSummary | str],
    load: Callable[[BackupDir], LoadedBackup | None] = load_backup,
    *,
    with_contents: bool = False,
) -> LoadedChain:
    """Load the metadata and reports of a backup chain, given its backups oldest first.

    By default, raise CorruptionError for a corrupt backup and UsageError for a missing one. A
    caller that collects all problems passes its own `load` function instead. A backup for which
    `load` returns None is left out.

    The data digests in the reports (`contents`) are dropped, because they are large and only a new
    incremental backup needs them. `with_contents` keeps the digests of the last backup. Of the
    `replicas`, only those stay that may lack writes.
    """
    names = [each if isinstance(each, str) else each.name for each in backups]
    hashes = {each.name: each.facts.sha256 for each in backups if not isinstance(each, str)}

    def load_one(name: str) -> LoadedBackup | None:
        backup = load(open_backup(storage, name))
        # The summaries have linked the chain, so they must be of these very backups.
        is_bound = backup is not None and storage.meta_cipher is not None and hashes.get(name)
        if backup is not None and is_bound and hashes[name] != backup.stored.sha256:
            raise CorruptionError(
                f"{backup.backup_dir.where}: {META_NAME} was replaced after the backup was listed"
            )
        if backup is None or (report := backup.report) is None:
            return backup
        contents = report.contents if with_contents and name == names[-1] else ()
        replicas = tuple(e for e in report.replicas if e.above or e.replica != "complete")
        return replace(backup, report=replace(report, contents=contents, replicas=replicas))

    # Threads would hold several large reports in memory at once.
    is_large = any(not isinstance(e, str) and e.facts.files > _MANY_FILES for e in backups)
    loaded = list(map(load_one, names)) if is_large else read_many(load_one, names)
    summaries = (each for each in backups if not isinstance(each, str))
    return LoadedChain(storage, [each for each in loaded if each is not None], summaries)
