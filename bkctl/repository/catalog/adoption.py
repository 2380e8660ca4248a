"""Decide which backups without an HMAC a command with the key accepts.

Anybody can write such a backup. The first authenticated backup of a repository therefore adopts
those that are there, and later ones inherit its list. The others have appeared or changed since.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.names import REPORT_NAME
from bkctl.storage.base import NotFoundError
from bkctl.storage.stored import open_stored

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.directory import BackupDir
    from bkctl.repository.catalog.summary import BackupSummary

NOT_ADOPTED = (
    "it has no HMAC, and was added or changed after this repository's first authenticated backup, "
    "so anybody may have written it"
)
_MAX_REPORT_BYTES = 1 << 30


class NotAdopted(str):
    """The name of a backup that was skipped because no authenticated backup has adopted it."""

    __slots__ = ()


def adoption_id(backup_dir: BackupDir, meta_sha256: bytes) -> str:
    """Return the entry that adopts a backup: a hash of its backupmeta and its report."""
    digest, name = hashlib.sha256(meta_sha256), backup_dir.object_name(REPORT_NAME)
    with suppress(NotFoundError), open_stored(backup_dir.storage, name, _MAX_REPORT_BYTES) as own:
        digest.update(own.sha256())
    return digest.hexdigest()[:32]


def adopted_by(backups: Iterable[BackupSummary]) -> frozenset[str] | None:
    """Return the IDs that `backups` have adopted, or None if none of them is authenticated."""
    lists = {each.facts.adopted for each in backups if each.facts.trust is Trust.AUTHENTICATED}
    return frozenset[str]().union(*lists) if lists else None


def unauthenticated_in(chain: Iterable[BackupSummary]) -> list[str]:
    """Return the names of a chain's backups that have no HMAC, or were merged from such a one."""
    return [
        each.name
        for each in chain
        if each.facts.adoption_id or each.facts.has_unauthenticated_source
    ]


def describe_unauthenticated(names: Iterable[str]) -> str:
    """Return the line of a summary whose result rests on the backups `names`."""
    first, *others = names
    more = f" and {len(others):,} more" if others else ""
    return f"not authenticated: data of backup {first}{more} was stored without an HMAC"
