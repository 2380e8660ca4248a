"""Detect backups with missing, truncated or unreadable files, from their directory listings.

Readable metadata does not prove that the files exist; a copy may have been interrupted. Files are
therefore counted and their sizes summed before a backup replaces others or is used as a base.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from bkctl.errors import CorruptionError, seen_from
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.listing import open_backup, open_summarized
from bkctl.storage.base import DeniedError, NotFoundError, ObjectInfo, Storage, read_many

_SUFFIX = ".sst"


def find_backups_with_missing_files(
    storage: Storage, backups: Iterable[BackupSummary]
) -> dict[str, BackupSummary]:
    """Find the backups that have missing or truncated files.

    Return a mapping from each one's name to its summary, which is marked as corrupt. Raise
    StorageError if the storage fails.
    """
    backups = list(backups)
    found = read_many(partial(_describe_missing_files, storage), backups)
    return {
        backup.name: replace(backup, state=BackupState.DAMAGED, remark=missing)
        for backup, missing in zip(backups, found, strict=True)
        if missing
    }


def find_unreadable_file(storage: Storage, backup: BackupSummary) -> str:
    """Return why the storage refuses to read one of a backup's data files, or "".

    One byte is read from the largest file, and from each file that the listing casts doubt on.
    """

    def probe(info: ObjectInfo) -> None:
        with suppress(NotFoundError), storage.open(info.name) as reader:  # It was just pruned.
            reader.read_at(0, 1)

    listed = storage.list(open_backup(storage, backup.name).object_name(""))
    files = sorted((e for e in listed if e.name.endswith(_SUFFIX)), key=lambda e: -e.size)
    try:
        read_many(probe, (each for each in files if each.may_be_denied or each is files[0]))
    except DeniedError as e:
        return seen_from(e, storage.url)
    return ""


def _describe_missing_files(storage: Storage, backup: BackupSummary) -> str:
    """Return a message about a backup's missing files, or "" if none seem to be missing.

    Only the number and the total size of the files are compared with the metadata.
    """
    facts = backup.facts
    backup_dir = open_summarized(storage, backup)
    files = partial(storage.list, backup_dir.object_name(""))
    sizes = array("Q", (info.size for info in files() if info.name.endswith(_SUFFIX)))
    if len(sizes) > facts.files or sum(sizes) > facts.size:
        # Files of an interrupted run must not stand in for missing ones.
        try:
            named = {backup_dir.object_name(file.name) for file in backup_dir.read_meta().files}
        except CorruptionError as e:
            return str(e)
        sizes = array("Q", (info.size for info in files() if info.name in named))
    if len(sizes) < facts.files:
        return f"{facts.files - len(sizes)} of its {facts.files} files are missing"
    if facts.files and sum(sizes) < facts.size:
        return f"its files total {sum(sizes)} bytes instead of {facts.size}: some are truncated"
    return ""
