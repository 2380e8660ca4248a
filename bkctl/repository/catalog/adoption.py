"""Decide which backups without an HMAC a command with the key accepts.

Anybody can write such a backup. The first authenticated backup of a repository therefore adopts
those that are there, and later ones inherit its list. The others have appeared or changed since.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from bkctl.repository.backupmeta.authenticated_meta import Trust

if TYPE_CHECKING:
    from bkctl.repository.catalog.summary import BackupSummary


class NotAdopted(str):
    """The name of a backup that was skipped because no authenticated backup has adopted it."""

    __slots__ = ()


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
