"""Load a backup chain for a restore or a merge, and collect every problem in its metadata."""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.stored_backup import FULL_REPORT_NAME
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.loaded_chain import LoadedBackup, LoadedChain, load_chain
from bkctl.storage.base import Storage
from bkctl.verify.files.file import Finding
from bkctl.verify.files.metadata import check_metadata


def load_checked_chain(
    storage: Storage,
    backups: Sequence[BackupSummary],
    *,
    verify: bool = True,
    with_contents: bool = False,
) -> tuple[LoadedChain, list[Finding]]:
    """Load the metadata of a backup chain, collecting problems instead of raising them.

    Return the backups whose metadata is readable, and the problems found in all backups. With
    `verify`, the metadata's consistency and the SST file sizes are checked too; otherwise only
    unreadable metadata is detected. `with_contents` keeps the digests of the last backup.
    """
    findings: dict[str, list[Finding]] = {}

    def load(backup_dir: BackupDir) -> LoadedBackup | None:
        loaded, findings[backup_dir.name] = (_check if verify else _read)(backup_dir)
        return loaded

    chain = load_chain(storage, backups, load, with_contents=with_contents)
    return chain, [
        Finding(f"{backup.name}/{finding.file}", finding.offset, finding.what)
        for backup in backups
        for finding in findings[backup.name]
    ]


def _check(backup_dir: BackupDir) -> tuple[LoadedBackup | None, list[Finding]]:
    """Load a backup's metadata, and check its consistency and the sizes of its SST files.

    Return the backup (None if its metadata is unreadable) and the problems found.
    """
    checked = check_metadata(backup_dir)
    for finding in checked.findings:
        # The report says which keys are read from which backup.
        if finding.file == FULL_REPORT_NAME and checked.report is None:
            return None, [Finding(META_NAME, None, f"{finding.file}: {finding.what}")]
    stored = checked.stored
    needed = {META_NAME, *(file.name for file in (stored.meta.files if stored else ()))}
    findings = [finding for finding in checked.findings if finding.file in needed]
    return None if stored is None else LoadedBackup(backup_dir, stored, checked.report), findings


def _read(backup_dir: BackupDir) -> tuple[LoadedBackup | None, list[Finding]]:
    try:
        return LoadedBackup(backup_dir, backup_dir.load_meta(), backup_dir.read_report()), []
    except CorruptionError as e:
        return None, [Finding(META_NAME, None, str(e))]
