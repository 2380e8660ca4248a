"""Refuse a backup whose key is missing or has been replaced, unless the user has asked for that."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.errors import StorageError, UsageError
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.catalog.entries.claim import Claim
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.storage.base import NotFoundError
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Overrule

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from bkctl.backup.request import BackupRequest
    from bkctl.codec.encryption.cipher import Cipher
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
    """Raise UsageError if the cluster's newest backup is encrypted, and `request` lacks its key."""
    if request.cipher is not None:
        _check_keys(request.cipher, request.verdict or Verdict(), catalog, cluster_id)
    if request.is_plaintext_by_default and (name := newest_if_encrypted(catalog, cluster_id)):
        raise UsageError(
            f"{catalog.url}: this cluster's newest backup, {name}, is encrypted, but this one has "
            "no encryption key. To encrypt it, specify the same --crypter.method and "
            f"--crypter.key-file. {_OR_PLAINTEXT}"
        )


def _check_keys(cipher: Cipher, verdict: Verdict, catalog: Catalog, cluster_id: int) -> None:
    """Refuse a backup if none of its keys opens the cluster's newest encrypted backup.

    Otherwise a replaced key file would go unnoticed, until `prune` has removed all that the saved
    key opens. A plaintext backup in between proves nothing about the key.
    """
    encrypted = filter(_is_encrypted, _published(catalog, cluster_id))
    newest = max(encrypted, key=_age_order, default=None)
    if newest is None or newest.key_check in cipher.check_values:
        return
    needed = f"the key with the fingerprint {newest.key_check}" if newest.key_check else ""
    verdict.refuse(
        Overrule.LOST_KEY,
        UsageError(
            f"{catalog.url}: this cluster's newest encrypted backup, {newest.name}, needs "
            f"{needed or 'another key'}, but {cipher.describe()}"
        ),
        "If the key file was replaced by mistake, put the right one back. To rotate the key, "
        "specify --crypter.key-file twice: first the new key, and then that one. Overrule this "
        "only if that key is lost",
    )


def catalog_if_readable(
    storage: Storage,
    *,
    fills_cache: bool = True,
    on_error: Callable[[Exception], None] = lambda error: None,
) -> Catalog | None:
    """Return the repository's catalog, or None if there is none or it cannot be read.

    A full backup needs no listing, and the choice of a base reports the error. `on_error` gets it
    too, unless the repository does not exist.
    """
    try:
        return read_catalog(storage, fills_cache=fills_cache, trusts_cache=True)
    except (StorageError, UsageError) as e:
        if not isinstance(e, NotFoundError):
            on_error(e)
        return None


def describe_unchecked_key(cipher: Cipher, error: Exception) -> str:
    """Return the warning for a backup that could not list the repository to check its key."""
    return (
        f"the encryption key was not compared with that of the earlier backups: {error}. Check "
        f"with bkctl list that they have the same key; {cipher.describe()}"
    )


def newest_if_encrypted(catalog: Catalog, cluster_id: int) -> str:
    """Return the name of the cluster's newest published backup if it is encrypted, or else "".

    Backups of any store, key range and table filter count, also corrupt ones.
    """
    newest = max(_published(catalog, cluster_id), key=_age_order, default=None)
    return newest.name if newest and _is_encrypted(newest) else ""


def _published(catalog: Catalog, cluster_id: int) -> list[BackupSummary]:
    return [
        each
        for each in catalog.backups
        if each.state not in (BackupState.UNFINISHED, BackupState.LOG)
        and not each.is_clone
        and (each.facts.cluster_id or _claim(each).cluster_id) == cluster_id
    ]


def _age_order(backup: BackupSummary) -> tuple[int, float, bool]:
    return backup.facts.end_ts or _claim(backup).end_ts or 0, backup.created, _is_encrypted(backup)


def _is_encrypted(backup: BackupSummary) -> bool:
    return bool(backup.key_check) or backup.facts.trust is Trust.PUBLIC


def _claim(backup: BackupSummary) -> Claim:
    return backup.claim or Claim()
