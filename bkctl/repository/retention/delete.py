"""Deletion: removes backups by their names, but none that another one needs.

What needs a backup is found by looking at the repository without it: whoever would lose its base
then, or has only a damaged one left, depends on it. So of two backups with one end (a chain's and
the one that it was merged into) either may go. What a run left unfinished counts like the backup
that it may still become.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from bkctl.errors import RepositoryLockedError, UsageError
from bkctl.repository.backupmeta.names import LATEST
from bkctl.repository.catalog.chain import Chains
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.catalog.summary import BackupState, BackupSummary
from bkctl.repository.retention.object_lock import why_held
from bkctl.repository.retention.policy import why_not_restorable
from bkctl.repository.retention.prune import (
    Decision,
    DirectoryKind,
    PrunePlan,
    check_is_repository,
    is_part_at_work,
    kind_of,
    list_removal,
    what_is_unfinished,
)
from bkctl.storage.base import Storage

_MAX_SHOWN = 4


def plan_deletion(
    storage: Storage, names: Sequence[str], now: float, *, with_dependents: bool = False
) -> PrunePlan:
    """Decide what goes with the backups and leftovers of these names; changes nothing.

    To be carried out as a prune's plan is. Raises UsageError for a name that is none or is not
    ours or of a backup that is pinned or kept by the storage, and, unless `with_dependents`, where
    another one needs it; and RepositoryLockedError where a part is being taken (`now` is in unix
    seconds).
    """
    check_is_repository(storage)
    catalog = read_catalog(storage)
    chosen = dict.fromkeys(names, "named")
    for name in chosen:
        _check_name(catalog, name)
    dependents = _dependents(catalog, chosen.keys())
    if dependents and not with_dependents:
        raise UsageError(f"{catalog.url}: {_refusal(catalog.chains, dependents, chosen.keys())}")
    _check_pins(catalog, [*chosen, *(backup.name for backup in dependents)])
    chosen |= {
        backup.name: f"builds on {_needed(catalog.chains, backup, chosen.keys())}"
        for backup in dependents
    }
    going = [backup for backup in catalog.chains.oldest_first if backup.name in chosen]
    # As for a prune: what is unfinished goes first, and that is last here.
    going.sort(key=lambda backup: backup.state is BackupState.UNFINISHED)
    return PrunePlan(
        catalog.url,
        tuple(_decide(storage, backup, chosen[backup.name], now) for backup in going),
    )


def _check_name(catalog: Catalog, name: str) -> None:
    if name == LATEST:
        raise UsageError("latest may be another one tomorrow; name the backup that is to go")
    backup = catalog.chains.look_up(name)
    if (
        backup.state is BackupState.UNFINISHED
        and what_is_unfinished(backup)[0] is DirectoryKind.OTHER
    ):
        raise UsageError(
            f"{catalog.url}: {name} is no backup of bkctl's or br's, and never touched; "
            "remove it by other means"
        )


def _check_pins(catalog: Catalog, names: Sequence[str]) -> None:
    pinned = [name for name in names if catalog.chains.look_up(name).marks.is_pinned]
    if pinned:
        raise UsageError(
            f"{catalog.url}: {pinned[0]} is pinned; first take that back with "
            f"bkctl unpin {' '.join(pinned[:_MAX_SHOWN])}"
        )


def _dependents(catalog: Catalog, names: Iterable[str]) -> list[BackupSummary]:
    """What would be worse off without these backups."""
    gone = set(names)
    left = Catalog.of(catalog.url, (each for each in catalog.backups if each.name not in gone))
    return [
        backup
        for backup in left.chains.oldest_first
        if _support(left.chains, backup) < _support(catalog.chains, backup)
    ]


def _support(chains: Chains, backup: BackupSummary) -> int:
    """How well a backup stands: 0 without what it builds on, 1 if that is damaged, else 2."""
    if backup.state is BackupState.UNFINISHED:
        if backup.facts.kind != "incr":
            return 2
        base = chains.find_base(backup)
        return 0 if base is None else _support(chains, base)
    if chains.is_orphan(backup):
        return 0
    return 1 if why_not_restorable(chains, backup) else 2


def _needed(chains: Chains, backup: BackupSummary, names: Iterable[str]) -> str:
    """Which of the names a dependent builds on."""
    first = chains.find_base(backup) if backup.state is BackupState.UNFINISHED else backup
    going = set(names)
    return next(each.name for each in chains.line_of(first) if each.name in going)


def _refusal(chains: Chains, dependents: Sequence[BackupSummary], names: Iterable[str]) -> str:
    shown = ", ".join(backup.name for backup in dependents[:_MAX_SHOWN])
    if len(dependents) > _MAX_SHOWN:
        shown += f" and {len(dependents) - _MAX_SHOWN} more"
    verb = "build" if len(dependents) > 1 else "builds"
    needed = _needed(chains, dependents[0], names)
    return f"{shown} {verb} on {needed}; to delete that too, add --with-dependents"


def _decide(storage: Storage, backup: BackupSummary, why: str, now: float) -> Decision:
    removal = list_removal(storage, backup.name)
    objects = removal.present
    if held := why_held(storage, objects, now):
        raise UsageError(f"{storage.url}: {backup.name} is {held}; nothing was deleted")
    if backup.state is BackupState.UNFINISHED:
        kind = what_is_unfinished(backup)[0]
        if is_part_at_work(objects, now):
            raise RepositoryLockedError(
                f"{storage.url}: a part of backup {backup.name} is being taken, or was a few "
                "minutes ago; try again when that run has ended"
            )
    else:
        kind = kind_of(backup)
    return removal.decide(backup, kind, why)
