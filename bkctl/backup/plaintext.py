"""Refuse a backup that would store encrypted data in plaintext without being asked."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.errors import StorageError, UsageError
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.catalog.summary import BackupState, BackupSummary, Claim

if TYPE_CHECKING:
    from pathlib import Path

    from bkctl.backup.request import BackupRequest
    from bkctl.storage.base import Storage

_OR_PLAINTEXT = (
    "To store it in plaintext, add --crypter.method plaintext, or put this line at the top of "
    'bkctl.toml: crypter.method = "plaintext"'
)


def check_encrypted_store(request: BackupRequest, path: Path) -> None:
    """Raise UsageError if `request` has no encryption method for the encrypted store at `path`."""
    if request.is_plaintext_by_default:
        raise UsageError(
            f"{path}: the store is encrypted at rest, but the backup has no encryption key. To "
            f"encrypt it, add --crypter.method aes256-ctr --crypter.key-file FILE. {_OR_PLAINTEXT}"
        )


def check_earlier_backups(request: BackupRequest, catalog: Catalog, cluster_id: int) -> None:
    """Raise UsageError if `request` lacks a key, but the cluster's newest backup is encrypted."""
    if request.is_plaintext_by_default and (name := newest_if_encrypted(catalog, cluster_id)):
        raise UsageError(
            f"{catalog.url}: this cluster's newest backup, {name}, is encrypted, but this one has "
            "no encryption key. To encrypt it, specify the same --crypter.method and "
            f"--crypter.key-file. {_OR_PLAINTEXT}"
        )


def catalog_if_readable(storage: Storage, *, fills_cache: bool = True) -> Catalog | None:
    """Return the repository's catalog, or None if there is none or it cannot be read.

    A full backup needs no listing, and the choice of a base reports the error.
    """
    try:
        return read_catalog(storage, fills_cache=fills_cache, trusts_cache=True)
    except (StorageError, UsageError):
        return None


def newest_if_encrypted(catalog: Catalog, cluster_id: int) -> str:
    """Return the name of the cluster's newest published backup if it is encrypted, or else "".

    Backups of any store, key range and table filter count, also corrupt ones.
    """
    published = [
        each
        for each in catalog.backups
        if each.state not in (BackupState.UNFINISHED, BackupState.LOG)
        and not each.is_clone
        and (each.facts.cluster_id or _claim(each).cluster_id) == cluster_id
    ]
    newest = max(published, key=_age_order, default=None)
    return newest.name if newest and _is_encrypted(newest) else ""


def _age_order(backup: BackupSummary) -> tuple[int, float, bool]:
    return backup.facts.end_ts or _claim(backup).end_ts or 0, backup.created, _is_encrypted(backup)


def _is_encrypted(backup: BackupSummary) -> bool:
    return bool(backup.facts.key_check or _claim(backup).key_check)


def _claim(backup: BackupSummary) -> Claim:
    return backup.claim or Claim()
