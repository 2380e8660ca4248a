"""Prune: removes backups that retention does not keep, and what dead runs left.

A folder of the repository is one of these:

    a backup             `retention` decides; what the storage keeps from deletion stays meanwhile
    a damaged one        stays, and is told of: its backupmeta cannot be read, or files are missing
    a leftover           claimed by a run that did not finish; goes when it is old enough, as until
                         then the run may be taken up again
    half deleted         by a prune that was cut off; goes
    anything else        is not ours and stays

What goes is removed youngest first, and of each backup its backupmeta first: wherever a prune is
cut off, all that looks like a backup is one, with all that it builds on. The next prune ends it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.process import interrupts
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.table_scope import ScopedTable, TableScope
from bkctl.repository.backupmeta.names import META_NAME, PARTS_FOLDER
from bkctl.repository.catalog.chain import Chains
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.catalog.missing_files import find_lacking
from bkctl.repository.catalog.summary import BackupState, BackupSummary
from bkctl.repository.retention.dropped_tables import DropHistory
from bkctl.repository.retention.object_lock import why_held
from bkctl.repository.retention.policy import RetentionPolicy, Verdict, judge
from bkctl.storage.base import ObjectInfo, Storage

_PART_LOCK = re.compile(rf"/{PARTS_FOLDER}/store-[0-9]+\.lock$")
_AT_WORK = 600


class DirectoryKind(str, Enum):
    """What a folder is, to prune."""

    BACKUP = "backup"
    DAMAGED = "damaged"
    LEFTOVER = "leftover"
    HALF_DELETED = "half deleted"
    OTHER = "other"


class Decision(Struct, frozen=True):
    """What becomes of one folder, and why.

    `objects` and `size` (bytes) are what its removal frees; of what stays, the files of a backup.
    `other_files` are in the directory of a backup that is removed, but are not its own, and stay.
    """

    backup: BackupSummary
    kind: DirectoryKind
    is_kept: bool
    reasons: tuple[str, ...]
    objects: int
    size: int
    other_files: int = 0
    warning: str = ""

    @property
    def name(self) -> str:
        """The folder's name."""
        return self.backup.name


class PrunePlan(Struct, frozen=True):
    """What is to become of all folders, backups first, oldest first; `url` may be shown."""

    url: str
    decisions: tuple[Decision, ...]
    warnings: tuple[str, ...] = ()

    @property
    def removals(self) -> tuple[Decision, ...]:
        """What is to go, in the order of removal."""
        return tuple(decision for decision in reversed(self.decisions) if not decision.is_kept)

    def of(self, *kinds: DirectoryKind) -> tuple[Decision, ...]:
        """The decisions over these kinds."""
        return tuple(decision for decision in self.decisions if decision.kind in kinds)


def plan_prune(
    storage: Storage,
    policy: RetentionPolicy,
    leftovers_after: int,
    now: float,
    *,
    store_id: int | None = None,
    assume_dropped: bool = False,
) -> PrunePlan:
    """Decide what is to go; changes nothing.

    Unfinished runs go when nothing was written there for `leftovers_after` seconds before `now`
    (unix seconds). With `store_id`, only what is of that store. With `assume_dropped`, a table
    counts as dropped if a newer backup of br has its database without it. Raises UsageError for an
    empty policy, and where the URL is a single backup.
    """
    if policy.is_empty:
        raise UsageError("nothing says what to keep; give --keep-last or another --keep option")
    check_is_repository(storage)
    catalog = read_catalog(storage)
    others = [
        _judge_unfinished(storage, backup, leftovers_after, now, store_id)
        for backup in catalog.backups
        if backup.state is BackupState.UNFINISHED
    ]
    staying = [
        decision.backup
        for decision in others
        if decision.kind is DirectoryKind.LEFTOVER and decision.is_kept
    ]
    history = DropHistory(storage, catalog.backups)

    def was_dropped(table: ScopedTable, backup: BackupSummary) -> bool:
        databases = (backup.facts.br_tables or TableScope()).database_keys
        if assume_dropped and table.database.lower() in databases:
            return True
        return history.was_dropped(table, backup)

    def judged(chains: Chains, held: Mapping[str, str] | None = None) -> list[Verdict]:
        return judge(chains, policy, staying, store_id, held, now=now, was_dropped=was_dropped)

    catalog, verdicts = _judge_sound(storage, catalog, judged)
    going = {
        verdict.backup.name: list_removal(storage, verdict.backup.name)
        for verdict in verdicts
        if not verdict.is_kept
    }
    held = {
        name: why for name, each in going.items() if (why := why_held(storage, each.present, now))
    }
    if held:
        verdicts = judged(catalog.chains, held)
    backups = [_decide(verdict, going.get(verdict.backup.name)) for verdict in verdicts]
    unreadable = (
        f"cannot read the DDL history of {n}: {why}" for n, why in history.unreadable.items()
    )
    return PrunePlan(catalog.url, (*backups, *others), tuple(unreadable))


class Removal(Struct, frozen=True):
    """The objects that the removal of a backup deletes, and all objects of its directory."""

    own: tuple[ObjectInfo, ...]
    present: tuple[ObjectInfo, ...]

    def decide(self, backup: BackupSummary, kind: DirectoryKind, why: str) -> Decision:
        """Return the decision to remove `backup`."""
        size = sum(info.size for info in self.own)
        others = max(0, len(self.present) - len(self.own))
        return Decision(backup, kind, False, (why,), len(self.own), size, others)


def list_removal(storage: Storage, name: str) -> Removal:
    """List what the removal of a backup would delete."""
    backup_dir = BackupDir(storage, name)
    return Removal(backup_dir.list_deletable_files(), backup_dir.list_files())


def kind_of(backup: BackupSummary) -> DirectoryKind:
    """Classify a directory that has a backupmeta."""
    return DirectoryKind.DAMAGED if backup.state is BackupState.DAMAGED else DirectoryKind.BACKUP


def _judge_sound(
    storage: Storage, catalog: Catalog, judged: Callable[[Chains], list[Verdict]]
) -> tuple[Catalog, list[Verdict]]:
    """What becomes of the backups, where none goes for the sake of one that lacks files."""
    backups = {backup.name: backup for backup in catalog.backups}
    counted: set[str] = set()
    while True:
        verdicts = judged(catalog.chains)
        kept = [each.backup for each in verdicts if each.is_kept and each.backup.is_complete]
        new = [backup for backup in kept if backup.name not in counted]
        if not new or all(each.is_kept for each in verdicts):
            return catalog, verdicts
        counted |= {backup.name for backup in new}
        if lacking := find_lacking(storage, new):
            backups |= lacking
            catalog = Catalog.of(catalog.url, backups.values())


def check_is_repository(storage: Storage) -> None:
    """Raise UsageError where the URL is that of a single backup: there is nothing to remove."""
    if storage.stat(META_NAME) is not None:
        raise UsageError(f"{storage.url}: is a single backup and no repository; nothing to prune")


def _decide(verdict: Verdict, removal: Removal | None) -> Decision:
    backup, facts = verdict.backup, verdict.backup.facts
    if removal is not None and not verdict.is_kept:
        return removal.decide(backup, kind_of(backup), "no rule keeps it")
    warning = verdict.warning and (
        f"backup {backup.name} is kept because {verdict.warning}. If that is due to DROP TABLE and "
        "not to br's filter, add --assume-dropped"
    )
    if backup.state is BackupState.ENCRYPTED:
        warning = f"backup {backup.name} cannot be pruned: it is {backup.remark}"
    return Decision(
        backup, kind_of(backup), True, verdict.reasons, facts.files, facts.size, warning=warning
    )


def _judge_unfinished(
    storage: Storage,
    backup: BackupSummary,
    leftovers_after: int,
    now: float,
    store_id: int | None,
) -> Decision:
    objects = BackupDir(storage, backup.name).list_files()
    kind, is_kept, why = what_is_unfinished(backup)
    if kind is not DirectoryKind.OTHER and store_id is not None and not backup.is_of(store_id):
        is_kept, why = True, "of another store"
    elif kind is DirectoryKind.LEFTOVER:
        age = now - max((info.modified for info in objects), default=0.0)
        # Runs that take parts do not hold the repository's lock, but give heartbeats in theirs.
        has_parts = any(_PART_LOCK.search(info.name) for info in objects)
        is_kept = age < (max(leftovers_after, _AT_WORK) if has_parts else leftovers_after)
        why = "can be resumed, goes when it is older" if is_kept else "nobody resumed it"
        if backup.claimed_by:
            why = f"begun by {backup.claimed_by}; {why}"
    if not is_kept and (held := why_held(storage, objects, now)):
        is_kept, why = True, held
    if not is_kept:
        return list_removal(storage, backup.name).decide(backup, kind, why)
    return Decision(backup, kind, is_kept, (why,), len(objects), sum(info.size for info in objects))


def is_part_at_work(objects: Iterable[ObjectInfo], now: float) -> bool:
    """Whether a run that takes a part of this backup gave a sign of life lately."""
    return any(
        _PART_LOCK.search(info.name) and abs(now - info.modified) < _AT_WORK for info in objects
    )


def what_is_unfinished(backup: BackupSummary) -> tuple[DirectoryKind, bool, str]:
    """What a folder without a backupmeta is; whether it stays whatever its age, and why."""
    if backup.claim is None:
        return DirectoryKind.OTHER, True, "no backup of bkctl's or br's; never touched"
    if backup.claim.is_deleted:
        return DirectoryKind.HALF_DELETED, False, "its deletion was cut off"
    return DirectoryKind.LEFTOVER, True, ""


def carry_out(storage: Storage, plan: PrunePlan, check: Callable[[], None]) -> Iterator[Decision]:
    """Remove what is to go, giving each when it is gone.

    `check` is called before each, to raise if this run may not go on. What runs left that is no
    object, such as temporary files and unfinished uploads, goes too, but not from folders that are
    not ours. Once there is nothing else to remove, signals change nothing. Raises StorageError
    where the storage fails; the rest can be removed later.
    """
    for decision in plan.removals:
        check()
        BackupDir(storage, decision.name).delete()
        yield decision
    # All that was to go is gone, and the rest is tidying up.
    interrupts.settle()
    check()
    storage.discard_staging("")
    for decision in plan.decisions:
        if decision.backup.state is BackupState.LOG:
            continue  # TiKV is writing there.
        if decision.is_kept and (decision.kind is not DirectoryKind.OTHER or not decision.objects):
            storage.discard_staging(decision.name)
