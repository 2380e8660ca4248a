"""Prune a repository: delete expired backups and abandoned unfinished backups.

Each directory of the repository is one of these:

    backup         the retention policy decides; it stays while the storage protects it
    corrupt        kept and reported: its backupmeta cannot be read, or files are missing
    leftover       an unfinished backup; deleted once it is old enough, and resumable until then
    half deleted   left by an interrupted prune; deleted
    other          not written by bkctl or br; kept

Backups are deleted newest first, each starting with its backupmeta. If a prune is interrupted,
every directory that still has a backupmeta is therefore a valid backup with an intact chain. The
next prune finishes the deletion.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import StrEnum
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError, OutageError, ReadError, StorageError, UsageError
from bkctl.process import interrupts
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.schema_entries import schema_entries
from bkctl.repository.backup_dir.table_scope import ScopedTable, TableScope
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.chain import Chains
from bkctl.repository.catalog.checks import CheckRecords, OpenFinding
from bkctl.repository.catalog.clones import cloned_clusters
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.latest import concurrent_clusters
from bkctl.repository.catalog.listing import Catalog, clean_cache, read_catalog
from bkctl.repository.catalog.restorability.restore_checks import RestoreChecks
from bkctl.repository.locking.liveness import ACTIVE_PART_SECONDS, PART_LOCK
from bkctl.repository.retention.dropped_tables import DropHistory
from bkctl.repository.retention.object_lock import deletion_blocker
from bkctl.repository.retention.policy import RetentionDecision, RetentionPolicy, judge
from bkctl.storage.base import DeniedError, NoSpaceError, ObjectInfo, Storage, read_many
from bkctl.storage.br_repository import MANAGED_BY_BR


class DirectoryKind(StrEnum):
    """The kind of a directory in a repository, which determines how `bkctl prune` treats it."""

    BACKUP = "backup"
    DAMAGED = "damaged"
    LEFTOVER = "leftover"
    HALF_DELETED = "half deleted"
    OTHER = "other"


class PruneDecision(Struct, frozen=True):
    """The decision of a prune to keep or delete one backup directory, with the reasons.

    `objects` and `size` are the number and the bytes of the backup's files. `other_files` counts
    files in a deleted backup's directory that are not part of the backup and are kept.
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
        """The name of the backup directory."""
        return self.backup.name


class PrunePlan(Struct, frozen=True):
    """The plan of a prune or delete: whether each backup directory is kept or deleted.

    `decisions` lists finished backups first, oldest first. `url` is the repository URL, in a form
    that is safe to display. `renamed` are the backups with findings under an earlier name.
    `clusters` are the pairs of clusters that were backed up side by side, and `clones` those
    of which the second is the newcomer. `findings` are those that the remaining backups would lose.
    """

    url: str
    decisions: tuple[PruneDecision, ...]
    warnings: tuple[str, ...] = ()
    renamed: tuple[BackupSummary, ...] = ()
    clusters: Collection[tuple[int, int]] = ()
    clones: Collection[tuple[int, int]] = ()
    findings: Mapping[str, Collection[OpenFinding]] = {}

    @property
    def removals(self) -> tuple[PruneDecision, ...]:
        """The decisions for the backups that are to be deleted, in the order of deletion."""
        return tuple(decision for decision in reversed(self.decisions) if not decision.is_kept)

    def of(self, *kinds: DirectoryKind) -> tuple[PruneDecision, ...]:
        """Return the decisions about directories of these `kinds`, such as corrupt backups."""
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
    """Return a plan of the backups to keep and to delete, without changing anything.

    An unfinished backup is deleted if it was not written to for `leftovers_after` seconds before
    `now` (Unix seconds). `store_id` limits deletion to the backups of one store. With
    `assume_dropped`, a table counts as dropped if a newer br backup has its database without it.
    Raise UsageError if the policy is empty or the URL is that of a single backup.
    """
    if policy.is_empty:
        raise UsageError(
            "cannot prune without a retention rule; specify --keep-last or another --keep option"
        )
    check_is_repository(storage)
    plan_from = partial(_plan, storage, policy, leftovers_after, now, store_id, assume_dropped)
    catalog = read_catalog(storage, trusts_cache=True)
    plan = plan_from(catalog)
    _check_tags_select(policy, plan)
    if plan.removals and any(e.fingerprint or _is_public(e) for e in catalog.backups):
        # Any backup that stays can displace an intact one, and the cache does not show corruption.
        catalog = read_catalog(storage)
        checked = read_many(partial(_with_schema_check, storage), catalog.backups)
        return plan_from(catalog.updated(checked))
    return plan


def _check_tags_select(policy: RetentionPolicy, plan: PrunePlan) -> None:
    """Raise UsageError if backups would expire by a policy of only tags that no backup has."""
    existing = {tag for each in plan.decisions for tag in each.backup.marks.tags}
    if (
        policy == RetentionPolicy(tags=policy.tags)
        and existing.isdisjoint(policy.tags)
        and not all(each.is_kept for each in plan.of(DirectoryKind.BACKUP))
    ):
        raise UsageError(
            f"--keep-tag is the only retention rule, and no backup has the tag "
            f"{' or '.join(policy.tags)}, so nothing was removed; correct the tag (bkctl list "
            "shows those in use), or add another --keep option"
        )


def _is_public(backup: BackupSummary) -> bool:
    return backup.facts.trust is Trust.PUBLIC


def _check_encrypted_metadata(backup_dir: BackupDir) -> None:
    """Raise CorruptionError for damage that a summary shows only with the key."""
    for each in backup_dir.listed_metadata():
        with backup_dir.open_index(each.name) as stored:
            if stored.sha256() != each.sha256:
                raise CorruptionError(
                    f"{backup_dir.where}: {each.name}: the file's SHA-256 does not match"
                )


def _with_schema_check(storage: Storage, backup: BackupSummary) -> BackupSummary:
    """Check a large backup's schema files, which br needs and a summary does not read."""
    if not (backup.fingerprint or _is_public(backup)):
        return backup
    backup_dir = BackupDir(storage, backup.name)
    try:
        if _is_public(backup):
            _check_encrypted_metadata(backup_dir.without_key())
        else:
            deque(schema_entries(backup_dir), maxlen=0)
    except CorruptionError as e:
        return replace(backup, state=BackupState.DAMAGED, remark=str(e))
    except OutageError:
        raise
    except (DeniedError, ReadError) as e:
        return replace(backup, state=BackupState.UNREADABLE, remark=str(e))
    return backup


def _plan(
    storage: Storage,
    policy: RetentionPolicy,
    leftovers_after: int,
    now: float,
    store_id: int | None,
    assume_dropped: bool,
    catalog: Catalog,
) -> PrunePlan:
    if catalog.checks_error:
        raise StorageError(
            "cannot prune, because the saved results of verifications, which say which backups "
            f"are corrupt, cannot be read: {catalog.checks_error}"
        )
    # Only the key shows adoption, and a prune must keep the same backups with and without it.
    catalog = catalog.updated(replace(e, is_unadopted=False) for e in catalog.backups)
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

    def judged(chains: Chains, held: Mapping[str, str] | None = None) -> list[RetentionDecision]:
        if any(each.findings for each in chains.oldest_first):
            # A finding can move a chain to another base, such as the original of a merged backup.
            unchecked = (replace(each, findings=()) for each in chains.oldest_first)
            kept = (each.backup for each in judged(Chains(storage.url, unchecked)) if each.is_kept)
            held = {e.name: why for e in kept if (why := chains.problem(e))} | dict(held or {})
        return judge(chains, policy, staying, store_id, held, now=now, was_dropped=was_dropped)

    catalog, verdicts = _judge_with_checks(storage, catalog, judged)
    removals = {
        verdict.backup.name: list_removal(storage, verdict.backup.name)
        for verdict in verdicts
        if not verdict.is_kept
    }
    held = {
        name: why
        for name, each in removals.items()
        if (why := deletion_blocker(storage, each.present, now))
    }
    if held:
        verdicts = judged(catalog.chains, held)
    backups = [_decide(verdict, removals.get(verdict.backup.name)) for verdict in verdicts]
    unreadable = (
        f"cannot read the DDL history of {name}: {why}. Older backups may be kept for dropped "
        "tables; verify this one, or add --assume-dropped"
        for name, why in history.unreadable.items()
    )
    warnings = *unreadable, *catalog.access_warnings
    return PrunePlan(
        catalog.url,
        (*backups, *others),
        warnings,
        catalog.renamed,
        concurrent_clusters(catalog.backups),
        cloned_clusters(catalog.backups),
        catalog.findings_lost_with({each.name for each in backups if not each.is_kept}),
    )


class BackupRemoval(Struct, frozen=True):
    """The files affected by deleting a backup.

    - `own`: the backup's files, which will be deleted.
    - `present`: all files in the backup's directory, including those that the user put there.
    - `target`: the directory that keeps the files, if the backup is a symbolic link.
    """

    own: tuple[ObjectInfo, ...]
    present: tuple[ObjectInfo, ...]
    target: str = ""

    def decide(self, backup: BackupSummary, kind: DirectoryKind, why: str) -> PruneDecision:
        """Return the prune plan's entry for deleting `backup`, with `why` as the reason."""
        if self.target:
            warning = (
                f"backup {backup.name} is a link, and removing it frees no space. Delete "
                f"{self.target} yourself, unless another repository uses it"
            )
            return PruneDecision(backup, kind, False, (why,), 0, 0, warning=warning)
        size = sum(info.size for info in self.own)
        others = max(0, len(self.present) - len(self.own))
        return PruneDecision(backup, kind, False, (why,), len(self.own), size, others)


def list_removal(storage: Storage, name: str) -> BackupRemoval:
    """List the files that deleting a backup would remove, and all files in its directory."""
    backup_dir = BackupDir(storage, name)
    if target := storage.link_target(name):
        return BackupRemoval((), backup_dir.list_files(), target)
    return BackupRemoval(backup_dir.list_deletable_files(), backup_dir.list_files())


def classify_finished(backup: BackupSummary) -> DirectoryKind:
    """Classify a directory that has a backupmeta as a valid or a corrupt backup, for pruning."""
    return DirectoryKind.DAMAGED if backup.state is BackupState.DAMAGED else DirectoryKind.BACKUP


def _judge_with_checks(
    storage: Storage, catalog: Catalog, judged: Callable[[Chains], list[RetentionDecision]]
) -> tuple[Catalog, list[RetentionDecision]]:
    """Apply the retention rules, and check that a restore would accept the backups to keep.

    If it would refuse one, the rules are applied again, so that no intact backup is deleted in its
    place. Nothing is checked if no backup would be deleted. Return the updated catalog and the
    verdicts.
    """
    checks, counted = RestoreChecks(storage, catalog), set[str]()
    while True:
        verdicts = judged(catalog.chains)
        kept = [each.backup for each in verdicts if each.is_kept and each.backup.is_complete]
        new = [backup for backup in kept if backup.name not in counted]
        if not new or all(each.is_kept for each in verdicts):
            return catalog, verdicts
        counted |= {backup.name for backup in new}
        catalog = checks.with_gaps(new)


def check_is_repository(storage: Storage) -> None:
    """Raise UsageError if the storage URL is that of a single backup instead of a repository."""
    if storage.is_br_snapshot(""):
        raise UsageError(f"{storage.url}: cannot remove backups here: {MANAGED_BY_BR}")
    if storage.stat(META_NAME) is not None:
        raise UsageError(
            f"{storage.url}: cannot remove backups here: the URL is a single backup, not a "
            "repository. Specify the parent directory with --storage"
        )


def _decide(verdict: RetentionDecision, removal: BackupRemoval | None) -> PruneDecision:
    backup, facts = verdict.backup, verdict.backup.facts
    if removal is not None and not verdict.is_kept:
        return removal.decide(backup, classify_finished(backup), "no rule keeps it")
    warning = verdict.warning
    if backup.state is BackupState.ENCRYPTED and not backup.is_in_br_layout:
        warning = f"backup {backup.name} cannot be pruned: it is {backup.remark}"
    kind = classify_finished(backup)
    return PruneDecision(
        backup, kind, True, verdict.reasons, facts.files, facts.size, warning=warning
    )


def _judge_unfinished(
    storage: Storage,
    backup: BackupSummary,
    leftovers_after: int,
    now: float,
    store_id: int | None,
) -> PruneDecision:
    objects = BackupDir(storage, backup.name).list_files()
    check_is_unfinished(storage, backup, objects)
    kind, is_kept, why = classify_unfinished(backup)
    if kind is not DirectoryKind.OTHER and store_id is not None and not backup.is_of(store_id):
        is_kept, why = True, "backup of another store"
    elif kind is DirectoryKind.LEFTOVER:
        age = now - max((info.modified for info in objects), default=0.0)
        # Per-store backups do not hold the repository lock, but send heartbeats to their own locks.
        has_parts = any(PART_LOCK.search(info.name) for info in objects)
        is_kept = age < (
            max(leftovers_after, ACTIVE_PART_SECONDS) if has_parts else leftovers_after
        )
        why = "can be resumed; will be pruned when it is older" if is_kept else "was not resumed"
        if backup.claimed_by:
            why = f"started by {backup.claimed_by}; {why}"
    if not is_kept and (held := deletion_blocker(storage, objects, now)):
        is_kept, why = True, held
    if not is_kept:
        return list_removal(storage, backup.name).decide(backup, kind, why)
    return PruneDecision(
        backup, kind, is_kept, (why,), len(objects), sum(info.size for info in objects)
    )


def check_is_unfinished(
    storage: Storage, backup: BackupSummary, objects: Iterable[ObjectInfo]
) -> None:
    """Raise StorageError if `objects`, the files of a backup that seemed unfinished, publish it.

    A network file system or a gateway can briefly report that an existing file is missing. The
    backup's pin and its base are then unknown, so no backup may be removed.
    """
    meta_name = BackupDir(storage, backup.name).object_name(META_NAME)
    if any(info.name == meta_name for info in objects):
        raise StorageError(
            f"{storage.url}: {meta_name} was missing a moment ago, but now exists; nothing was "
            "removed. Run the command again"
        )


def classify_unfinished(backup: BackupSummary) -> tuple[DirectoryKind, bool, str]:
    """Decide how pruning treats a directory that has no backupmeta.

    Return the kind of the directory, whether to keep it, and the reason.
    """
    if backup.claim is None:
        why = backup.remark if backup.is_in_br_layout else "not a backup written by bkctl or br"
        return DirectoryKind.OTHER, True, f"{why}; never pruned"
    if backup.claim.is_deleted:
        return DirectoryKind.HALF_DELETED, False, "its deletion was interrupted"
    return DirectoryKind.LEFTOVER, True, ""


def _record_what_removals_prove(records: CheckRecords, plan: PrunePlan) -> None:
    for subject, findings in plan.findings.items():
        records.update(subject, findings)
    records.add_newcomers(plan.clones)
    records.add_concurrent_clusters(plan.clusters)


def execute_plan(
    storage: Storage, plan: PrunePlan, check: Callable[[], None]
) -> Iterator[PruneDecision]:
    """Execute a prune plan, yielding each decision after its directory has been deleted.

    `check` is called before each deletion and raises if the run must stop. Temporary files and
    unfinished uploads are removed too, except from directories that are not backups. Signals are
    ignored after the last deletion. Raise StorageError if the storage fails; a later run can delete
    the rest.
    """
    records = CheckRecords(storage)
    with suppress(NoSpaceError):  # It is tried again after the deletions.
        _record_what_removals_prove(records, plan)
    for decision in plan.removals:
        check()
        BackupDir(storage, decision.name).delete()
        yield decision
    # All planned deletions are done; only cleanup remains.
    interrupts.settle()
    check()
    storage.discard_staging("")
    _record_what_removals_prove(records, plan)
    with suppress(DeniedError, NoSpaceError):
        for backup in plan.renamed:
            records.update(backup.subject, (), former=backup.former_subjects)
        records.remove_obsolete(set(storage.list_folders()))
    clean_cache(storage)
    for decision in plan.decisions:
        if decision.backup.state is BackupState.LOG:
            continue  # TiKV is writing there.
        if decision.is_kept and (decision.kind is not DirectoryKind.OTHER or not decision.objects):
            with suppress(DeniedError):  # The backup belongs to another user.
                storage.discard_staging(decision.name)
