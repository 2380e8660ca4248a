"""Record the corruption that a command other than `verify` has run into."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

from bkctl.commands.framework.declare import is_dry_run
from bkctl.errors import StorageError
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.storage.url import StorageSpec


def record_corrupt_files(repository: StorageSpec, files: Iterable[tuple[str, str]]) -> None:
    """Record in the repository that backup `files` are corrupt, unless this is a dry run.

    Each file is named as BACKUP/FILE, and comes with a description of the damage.
    """
    from bkctl.repository.catalog.checks import NOT_RECORDED, CheckRecords, FindingKind, OpenFinding
    from bkctl.repository.catalog.listing import read_catalog
    from bkctl.storage.url import open_storage

    by_backup: dict[str, list[OpenFinding]] = {}
    for path, what in files:
        name, _, file = path.partition("/")
        finding = OpenFinding(FindingKind.FILES, f"{file}: {what}", time.time(), file)
        by_backup.setdefault(name, []).append(finding)
    if not by_backup or is_dry_run():
        return
    try:
        with open_storage(repository) as storage:
            for backup in read_catalog(storage, trusts_cache=True).backups:
                if backup.is_complete:
                    CheckRecords(storage).update(backup.subject, by_backup.get(backup.name, ()))
    except StorageError as e:
        log.warning("notice", f"{NOT_RECORDED}: {e}")
