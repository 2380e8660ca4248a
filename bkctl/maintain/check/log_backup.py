"""Check that every data file of a br log backup is present and has the recorded size."""

from __future__ import annotations

from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError
from bkctl.maintain.check.file import Finding
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.log_backup import (
    METADATA_FOLDER,
    MIGRATIONS_FOLDER,
    list_log_files,
    read_data_files,
)
from bkctl.repository.catalog.summary import BackupSummary
from bkctl.storage.base import Storage


class LogCheck(Struct, frozen=True):
    """The result of checking a br log backup: its number of data files and the problems found."""

    files: int
    findings: tuple[Finding, ...]
    notices: tuple[str, ...] = ()


def check_log_backup(storage: Storage, backup_dir: BackupDir, summary: BackupSummary) -> LogCheck:
    """Check that each data file of a br log backup exists and has the recorded size.

    Raise StorageError if the storage fails.
    """
    start_ts, end_ts = summary.facts.start_ts, summary.facts.end_ts
    if start_ts is None or end_ts is None:
        return LogCheck(0, (Finding(META_NAME, None, summary.remark),))
    # TiKV writes a data file before its metadata, so this order is safe while the task runs.
    metadata = list_log_files(storage, backup_dir, METADATA_FOLDER)
    sizes = list_log_files(storage, backup_dir, LOG_DATA_FOLDER)
    # A migration may have replaced data files with SST files.
    has_migrations = any(name.startswith(f"{MIGRATIONS_FOLDER}/") for name in sizes)
    files, findings = 0, list[Finding]()
    for name in (name for name in metadata if name.endswith(".meta")):
        try:
            listed = list(read_data_files(backup_dir, name))
        except CorruptionError as e:
            findings.append(Finding(name, None, str(e).removeprefix(f"{backup_dir.where}: ")))
            continue
        files += len(listed)
        for path, size in listed:
            if path not in sizes and not has_migrations:
                findings.append(Finding(path, None, "is missing"))
            elif size and sizes.get(path, size) != size:
                findings.append(Finding(path, None, f"has {sizes[path]} bytes, not {size}"))
    notices = [
        f"br log backup from {format_ts(start_ts)} to {format_ts(end_ts)}; the sizes of its data "
        "files were checked, but not their contents"
    ]
    if has_migrations:
        notices.append(
            "br has applied migrations (such as compaction) to this log backup, which may "
            "remove data files, so missing data files cannot be detected"
        )
    return LogCheck(files, tuple(findings), tuple(notices))
