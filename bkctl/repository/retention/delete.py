"""Plan the deletion of named backups, without breaking the chains of other backups.

Dependents are found by evaluating the repository without the named backups: a backup depends on
them if it would then have no base, or only a corrupt one. Therefore either of two backups with the
same end timestamp (the last of a chain and its merged equivalent) can be deleted. An unfinished
backup is treated like the backup that it may still become.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from bkctl.errors import RepositoryLockedError, StorageError, UsageError
from bkctl.repository.backupmeta.names import LATEST
from bkctl.repository.catalog.chain import Chains, check_format
from bkctl.repository.catalog.clones import cloned_clusters
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.latest import concurrent_clusters
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.locking.liveness import is_store_backup_running
from bkctl.repository.retention.object_lock import deletion_blocker
from bkctl.repository.retention.policy import possible_bases, why_not_restorable
from bkctl.repository.retention.prune import (
    DirectoryKind,
    PruneDecision,
    PrunePlan,
    check_is_repository,
    check_is_unfinished,
    classify_finished,
    classify_unfinished,
    list_removal,
)
from bkctl.storage.base import Storage
from bkctl.storage.br_repository import MANAGED_BY_BR

_MAX_SHOWN = 4


def plan_deletion(
    storage: Storage, names: Sequence[str], now: float, *, with_dependents: bool = False
) -> PrunePlan:
    """Plan the deletion of the backups in `names`, for `execute_plan` to carry out.

    `now` is in Unix seconds. With `with_dependents`, the incremental backups that depend on them
    are deleted too.

    Raise UsageError if a backup is unknown, was not written by bkctl or br, is pinned, is protected
    by the storage, or is needed by a backup that is kept. Raise RepositoryLockedError if one of its
    stores is still being backed up.
    """
    check_is_repository(storage)
    catalog = read_catalog(storage)
    chosen = dict.fromkeys(names, "named")
    for name in chosen:
        _check_name(catalog, name)
    for name, why in possible_bases(catalog.chains).items():
        if name in chosen:
            raise UsageError(
                f"{catalog.url}: cannot delete backup {name}: {why}. Make that backup readable, "
                "or run the command as its owner"
            )
    dependents = _dependents(catalog, chosen.keys())
    if dependents and not with_dependents:
        dependents_message = _refusal(catalog.chains, dependents, chosen.keys())
        raise UsageError(f"{catalog.url}: {dependents_message}")
    _check_pins(catalog, [*chosen, *(backup.name for backup in dependents)])
    chosen |= {
        backup.name: f"depends on {_needed(catalog.chains, backup, chosen.keys())}"
        for backup in dependents
    }
    to_delete = [backup for backup in catalog.chains.oldest_first if backup.name in chosen]
    # The plan is executed in reverse, so unfinished backups are deleted first, as in a prune.
    to_delete.sort(key=lambda backup: backup.state is BackupState.UNFINISHED)
    return PrunePlan(
        catalog.url,
        tuple(_decide(storage, backup, chosen[backup.name], now) for backup in to_delete),
        catalog.access_warnings,
        catalog.renamed,
        concurrent_clusters(catalog.backups),
        cloned_clusters(catalog.backups),
        catalog.findings_lost_with(chosen.keys()),
    )


def _check_name(catalog: Catalog, name: str) -> None:
    if name == LATEST:
        raise UsageError(
            "cannot delete 'latest', because the backup it refers to changes over time. "
            "Specify the backup by name"
        )
    backup = catalog.chains.look_up(name)
    _check_deletable(catalog.url, backup)
    if (
        backup.state is BackupState.UNFINISHED
        and classify_unfinished(backup)[0] is DirectoryKind.OTHER
    ):
        raise UsageError(
            f"{catalog.url}: cannot delete {name}: it is not a backup written by bkctl or br. "
            "Remove the directory manually"
        )


def _check_deletable(url: str, backup: BackupSummary) -> None:
    check_format(backup)
    if backup.is_in_br_layout:
        raise UsageError(f"{url}: cannot delete {backup.name}: {MANAGED_BY_BR}")


def _check_pins(catalog: Catalog, names: Sequence[str]) -> None:
    pinned = [name for name in names if catalog.chains.look_up(name).marks.is_pinned]
    if pinned:
        raise UsageError(
            f"{catalog.url}: cannot delete the backup: {pinned[0]} is pinned. First run bkctl "
            f"unpin {' '.join(pinned[:_MAX_SHOWN])}"
        )


def _dependents(catalog: Catalog, names: Iterable[str]) -> list[BackupSummary]:
    """Return the backups whose chains would be broken by deleting the backups in `names`."""
    gone = set(names)
    left = Catalog.of(catalog.url, (each for each in catalog.backups if each.name not in gone))
    return [
        backup
        for backup in left.chains.oldest_first
        if _chain_health(left.chains, backup) < _chain_health(catalog.chains, backup)
    ]


def _chain_health(chains: Chains, backup: BackupSummary) -> int:
    """Return how intact a backup's chain is: 0 (base missing), 1 (corrupt) or 2 (restorable)."""
    if backup.state is BackupState.UNFINISHED:
        if backup.facts.kind != "incr":
            return 2
        base = chains.find_base(backup)
        return 0 if base is None else _chain_health(chains, base)
    if chains.is_orphan(backup):
        return 0
    return 1 if why_not_restorable(chains, backup) or chains.problem(backup) else 2


def _needed(chains: Chains, backup: BackupSummary, names: Iterable[str]) -> str:
    """Return the name of the newest backup in `names` that `backup` depends on.

    `names` are the backups that the user wants to delete.
    """
    first = chains.find_base(backup) if backup.state is BackupState.UNFINISHED else backup
    to_delete = set(names)
    return next(each.name for each in chains.ancestry(first) if each.name in to_delete)


def _refusal(chains: Chains, dependents: Sequence[BackupSummary], names: Iterable[str]) -> str:
    dependent_names = ", ".join(backup.name for backup in dependents[:_MAX_SHOWN])
    if len(dependents) > _MAX_SHOWN:
        dependent_names += f" and {len(dependents) - _MAX_SHOWN} more"
    verb = "depend" if len(dependents) > 1 else "depends"
    needed = _needed(chains, dependents[0], names)
    return (
        f"cannot delete the backup: {dependent_names} {verb} on {needed}. To delete dependent "
        "backups too, add --with-dependents"
    )


def _decide(storage: Storage, backup: BackupSummary, why: str, now: float) -> PruneDecision:
    _check_deletable(storage.url, backup)
    if backup.state is BackupState.UNREADABLE:
        raise StorageError(
            f"cannot delete backup {backup.name}, which may be pinned or needed: {backup.remark}"
        )
    removal = list_removal(storage, backup.name)
    objects = removal.present
    if protected_because := deletion_blocker(storage, objects, now):
        raise UsageError(
            f"{storage.url}: cannot delete the backup: {backup.name} is {protected_because}; "
            "nothing was deleted"
        )
    if backup.state is BackupState.UNFINISHED:
        check_is_unfinished(storage, backup, objects)
        kind = classify_unfinished(backup)[0]
        if is_store_backup_running(objects, now):
            raise RepositoryLockedError(
                f"{storage.url}: cannot delete backup {backup.name}: one of its per-store backups "
                "is running, or was a few minutes ago",
                remedy="Try again when that run has ended",
            )
    else:
        kind = classify_finished(backup)
    return removal.decide(backup, kind, why)
