"""Whether a backup's files are there, by one listing: what a copy that was cut off lacks.

A description that can be read says nothing of its files. So before anything is removed for a
backup's sake, or built on it, they are counted, and their sizes added up.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.repository.catalog.listing import open_backup
from bkctl.repository.catalog.summary import BackupState, BackupSummary
from bkctl.storage.base import Storage, read_many

_SUFFIX = ".sst"


def find_lacking(storage: Storage, backups: Iterable[BackupSummary]) -> dict[str, BackupSummary]:
    """Those of complete backups that lack files, by name, as the damaged ones that they are.

    Raises StorageError.
    """
    backups = list(backups)
    found = read_many(partial(_what_is_missing, storage), backups)
    return {
        backup.name: replace(backup, state=BackupState.DAMAGED, remark=missing)
        for backup, missing in zip(backups, found, strict=True)
        if missing
    }


def _what_is_missing(storage: Storage, backup: BackupSummary) -> str:
    """What a backup lacks of its files; empty if it has as many and as much as it describes."""
    facts = backup.facts
    backup_dir = open_backup(storage, backup.name)
    files = backup_dir.list_files()
    sizes = [info.size for info in files if info.name.endswith(_SUFFIX)]
    if len(sizes) > facts.files or sum(sizes) > facts.size:
        # Files of an interrupted run must not stand in for missing ones.
        try:
            named = {backup_dir.object_name(file.name) for file in backup_dir.read_meta().files}
        except CorruptionError as e:
            return str(e)
        sizes = [info.size for info in files if info.name in named]
    if len(sizes) < facts.files:
        return f"{facts.files - len(sizes)} of its {facts.files} files are missing"
    if facts.files and sum(sizes) < facts.size:
        return f"its files have {sum(sizes)} bytes in all, not {facts.size}: some are cut short"
    return ""
