"""Extend the object locks of base backups, so that they outlast a backup that depends on them.

Every file needs its own requests, so locks are extended further than necessary, and most runs find
nothing to do. A backup's backupmeta is extended last, and therefore stands for all of its files.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable

from msgspec.structs import replace

from bkctl.errors import StorageError
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.names import META_NAME, REPORT_NAME
from bkctl.repository.catalog.listing import open_backup, read_catalog
from bkctl.storage.base import Storage, map_concurrently

# These are multiples of the retention period. The first leaves time to publish the new backup.
_NEEDED, _EXTENDED = 1.05, 1.25
_IMMUTABLE = re.compile(rf"(\d+/|_data/.+/)?[^/]+\.sst|{META_NAME}\.[^/]+|{re.escape(REPORT_NAME)}")


def retain_bases_of(storage: Storage, report: Report) -> None:
    """Protect the chain below the backup that is about to be published with `report`."""
    if not (storage.retains and report.start_ts):
        return
    chains = read_catalog(storage, trusts_cache=True).chains
    backup = chains.look_up(report.name)
    facts = replace(
        backup.facts,
        start_ts=report.start_ts,
        end_ts=report.end_ts,
        base=report.base,
        base_end_ts=report.base_end_ts,
        base_sha256=report.base_sha256,
    )
    base = chains.find_base(replace(backup, facts=facts))
    if report.base and (base is None or chains.is_orphan(base)):
        raise _failure(report.base, "a backup of its chain is missing or cannot be read")
    retain_bases(storage, (each.name for each in chains.ancestry(base)))


def retain_bases(storage: Storage, names: Iterable[str]) -> None:
    """Protect the named backups for longer than one that is published now, or raise StorageError.

    Do nothing if the storage URL sets no retention period.
    """
    for name in names if storage.retains else ():
        try:
            _extend(storage, name)
        except StorageError as e:
            raise _failure(name, str(e)) from e


def _extend(storage: Storage, name: str) -> None:
    prefix = open_backup(storage, name).object_name("")
    now, period = time.time(), storage.retention_seconds
    if storage.is_retained(prefix + META_NAME, now + _NEEDED * period):
        return
    until = now + _EXTENDED * period
    files = (e.name for e in storage.list(prefix) if _IMMUTABLE.fullmatch(e.name, len(prefix)))
    map_concurrently(lambda file: storage.extend_retention(file, until), files)
    storage.extend_retention(prefix + META_NAME, until)


def _failure(name: str, why: str) -> StorageError:
    return StorageError(
        f"cannot extend the retention of the base backup {name}, so the backup that depends on it "
        f"was not published: {why}. If that cannot be fixed, take a full backup"
    )
