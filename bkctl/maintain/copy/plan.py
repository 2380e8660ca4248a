"""Plan a copy: select the backups, base backups first, and find those the target already has."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType

from msgspec import Struct

from bkctl.errors import OutageError, ReadError, UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.stored_backup import FULL_REPORT_NAME
from bkctl.repository.backupmeta.names import LATEST, META_NAME, REPORT_NAME
from bkctl.repository.catalog.checks import FindingKind
from bkctl.repository.catalog.clones import is_marked
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.listing import Catalog, open_backup, read_catalog
from bkctl.repository.catalog.restorability.restore_checks import RestoreChecks
from bkctl.repository.read.gate import wrong_data_warnings
from bkctl.storage.base import DeniedError, NotFoundError, Storage, map_concurrently
from bkctl.storage.url import StorageSpec
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Message, Notice, Notify

_CHUNK = 1 << 20


class CopyRequest(Struct, frozen=True):
    """The options of `bkctl copy`, which copies backups from one repository to another.

    - `names`: the backups to copy, together with their base backups; by default, all.
    - `store_id`: limits that default, and the name `latest`, to the backups of one store.
    - `rate_limit`: the maximum bytes per second read from `source`.
    - `wait_lock`: the number of seconds to wait for the target's repository lock.
    - `work_dir`: the directory for temporary files that are not created next to their
      destination.
    """

    source: StorageSpec
    target: StorageSpec
    names: tuple[str, ...] = ()
    store_id: int | None = None
    rate_limit: int | None = None
    wait_lock: float = 0.0
    work_dir: Path | None = None

    def __post_init__(self) -> None:
        if self.source == self.target:
            raise UsageError(
                f"{self.source}: cannot copy a repository to itself; specify a different target"
            )
        if self.target.scheme == "noop":
            raise UsageError(
                "cannot copy to noop://, which discards all data; to test reading the "
                "backups, use bkctl verify"
            )


class CopyPlan(Struct, frozen=True):
    """The backups that `bkctl copy` will copy to the target repository.

    - `backups`: the selected backups, in the order of copying.
    - `present`: the names of those that the target already has.
    - `bases`: pairs of an incremental backup's name and the name of its base backup.
    - `left_out`: (name, reason) for each backup that cannot be copied.
    - `damaged`: a message, by backup name, for each corrupt copy in the target, which the
      user must remove.
    - `witnesses`: by backup name, the later backup that has found that it may have wrong data.
    - `adopted`: the selected backups that the key shows to be adopted.
    - `has_records`: whether the records of checks are readable in both repositories.
    - `unreadable`: the names of the backups that need another key or a newer bkctl.
    - `markers`: the clone markers from which the target knows that a cluster was replaced.
    """

    backups: tuple[BackupSummary, ...]
    present: frozenset[str]
    bases: tuple[tuple[str, str], ...] = ()
    left_out: tuple[tuple[str, str], ...] = ()
    damaged: Mapping[str, str] = MappingProxyType({})
    warnings: tuple[Message, ...] = ()
    witnesses: Mapping[str, BackupSummary] = MappingProxyType({})
    adopted: tuple[BackupSummary, ...] = ()
    has_records: bool = True
    unreadable: frozenset[str] = frozenset()
    markers: frozenset[str] = frozenset()

    @property
    def missing(self) -> tuple[BackupSummary, ...]:
        """The backups that the target does not have yet."""
        in_target = self.present | self.damaged.keys()
        return tuple(backup for backup in self.backups if backup.name not in in_target)


def make_copy_plan(request: CopyRequest, source: Storage, target: Storage) -> CopyPlan:
    """Select the backups to copy from `source`, and find those that `target` already has.

    No data file is read. Raise UsageError if a backup is missing or unfinished, or if the target
    has a different backup of the same name. Raise StorageError if a repository fails.
    """
    if target.stat(META_NAME) is not None:
        raise UsageError(
            f"{target.url}: cannot copy to this URL: it is a single backup, not a repository; "
            "specify a different target"
        )
    catalog = read_catalog(source, trusts_cache=True)
    left_out: tuple[tuple[str, str], ...] = ()
    if request.names:
        chosen = tuple(_named(catalog, request))
    else:
        chosen, left_out = _all(catalog, request)
    warnings = list(_latest_warnings(catalog, request))
    # A backup that was copied before it became unreadable is not missing from the target.
    unreadable = {each.name for each in catalog.backups if catalog.chains.access_problem(each)}
    left_out = tuple(
        (name, why)
        for name, why in left_out
        if not (name in unreadable and _has_meta(target, name))
    )

    copies = (
        read_catalog(target, trusts_cache=True)
        if is_repository(target)
        else Catalog.of(target.url, ())
    )
    hashes = {each.name: each.facts.sha256 for each in copies.backups if each.is_complete}

    def is_in_target(backup: BackupSummary) -> bool:
        if backup.is_complete and hashes.get(backup.name) == backup.facts.sha256:
            return True
        try:
            return _is_in_target(source, target, backup.name)
        except (DeniedError, ReadError) as e:
            if isinstance(e, OutageError) or not _has_meta(target, backup.name):
                raise
            warnings.append(
                f"backup {backup.name} was compared with its copy only by size: {e}. Make its "
                "metadata readable"
            )
            return True

    in_target = map_concurrently(is_in_target, chosen)
    # A log backup grows, so its copy is never finished.
    present = [
        backup
        for backup, exists in zip(chosen, in_target, strict=True)
        if exists and backup.state is not BackupState.LOG
    ]
    damaged = _damage_in_target(
        source, target, copies, {each.name for each in present}, warnings.append
    )
    adopted = catalog.adoptions.entries
    has_replaced = any(each.is_clone and not _is_newcomer(catalog, each) for each in chosen)
    bases = [(backup.name, catalog.chains.base_of(backup)) for backup in chosen]
    known = tuple((name, base.name) for name, base in bases if base is not None)
    return CopyPlan(
        chosen,
        frozenset(each.name for each in present) - damaged.keys(),
        known,
        left_out,
        damaged,
        (*warnings, *_doubts(catalog, chosen)),
        {each.name: later for each in chosen if (later := catalog.chains.corrected_by(each))},
        tuple(each for each in chosen if each.facts.adoption_id in adopted),
        not (catalog.checks_error or copies.checks_error),
        frozenset(e.name for e in catalog.backups if catalog.chains.needs_key_or_release(e)),
        catalog.clones - copies.clones if has_replaced else frozenset(),
    )


def _is_newcomer(catalog: Catalog, backup: BackupSummary) -> bool:
    """Return whether a backup is of a clone, as opposed to the owner or a replaced cluster."""
    return backup.is_clone and is_marked(catalog.clones, backup.facts.cluster_id, backup.sites)


def _doubts(catalog: Catalog, chosen: Iterable[BackupSummary]) -> Iterator[Notice]:
    if suspect := next((each for each in chosen if each.name in catalog.suspects), None):
        yield Notice(Kind.COPY_LACKS_FINDINGS, {"backup": suspect.name})


def is_repository(target: Storage) -> bool:
    """Return whether the target has any directories, and is not itself a backup."""
    try:
        return bool(target.list_folders()) and target.stat(META_NAME) is None
    except NotFoundError:
        return False


def _damage_in_target(
    source: Storage, target: Storage, catalog: Catalog, names: Collection[str], warn: Notify
) -> dict[str, str]:
    """Return a message, by name, for each of these copies whose files are known to be corrupt."""
    if not names:
        return {}
    if catalog.checks_error:
        warn(
            f"the findings of earlier checks of the target are unknown: {catalog.checks_error}. "
            "Make them readable"
        )
    checked = RestoreChecks(target, catalog).with_files(
        each for each in catalog.backups if each.name in names
    )

    def is_as_source(copy: BackupSummary) -> bool:
        """Return whether a usable copy lacks only a report, which the source has lost too."""
        lost = {
            name
            for name in (REPORT_NAME, FULL_REPORT_NAME)
            if not (source.stat(f"{copy.name}/{name}") or target.stat(f"{copy.name}/{name}"))
        }
        files = {each.file for each in copy.findings if each.kind is FindingKind.FILES}
        return bool(lost) and copy.is_complete and not copy.is_forged and files <= lost

    return {
        each.name: f"the copy in the target is corrupt: {each.damage}"
        for each in checked.backups
        if each.name in names and each.damage and not is_as_source(each)
    }


def _latest_warnings(catalog: Catalog, request: CopyRequest) -> tuple[Message, ...]:
    if LATEST not in request.names:
        return catalog.access_warnings
    latest = catalog.chains.find(LATEST, store_id=request.store_id)
    wrong = wrong_data_warnings(latest, catalog)
    return wrong + catalog.choice_warnings(latest, store_id=request.store_id)


def _named(catalog: Catalog, request: CopyRequest) -> Iterator[BackupSummary]:
    """Return the requested backups and their base backups, oldest first."""
    wanted: set[str] = set()
    for name in request.names:
        store_id = request.store_id if name == LATEST else None
        if name != LATEST and catalog.chains.look_up(name).state is BackupState.LOG:
            wanted.add(name)
            continue
        wanted |= {backup.name for backup in catalog.resolve(name, store_id=store_id)}
    return (backup for backup in catalog.chains.oldest_first if backup.name in wanted)


def _all(
    catalog: Catalog, request: CopyRequest
) -> tuple[tuple[BackupSummary, ...], tuple[tuple[str, str], ...]]:
    """Return (finished backups that can be copied, (name, reason) for each backup that cannot)."""
    clones = {each.name for each in catalog.backups if _is_newcomer(catalog, each)}
    if request.store_id is not None:
        catalog = catalog.of_store(request.store_id)
    # The target would not know a clone's backups, so they are copied only as bases.
    own = (each for each in catalog.backups if clones and each.name not in clones)
    clones -= {base.name for each in own for base in catalog.chains.ancestry(each)}
    finished = [
        backup
        for backup in catalog.chains.oldest_first
        if backup.state is not BackupState.UNFINISHED and backup.name not in clones
    ]
    if not finished:
        of_requested_store = (
            "" if request.store_id is None else f" of store {request.store_id} alone"
        )
        raise UsageError(
            f"{catalog.url}: the repository has no complete backup{of_requested_store}; check the "
            "URL"
        )
    left_out = {
        each.name: problem for each in finished if (problem := catalog.chains.base_problem(each))
    } | {
        each.name: each.remark
        for each in finished
        if each.state in (BackupState.ENCRYPTED, BackupState.UNREADABLE)
    }
    chosen = tuple(backup for backup in finished if backup.name not in left_out)
    return chosen, tuple(sorted(left_out.items()))


def _has_meta(storage: Storage, name: str) -> bool:
    """Return whether a backup is published, from a listing, which needs no encryption key."""
    meta = f"{name}/{META_NAME}"
    return any(info.name == meta for info in storage.list(name, after=meta[:-1]))


def _is_in_target(source: Storage, target: Storage, name: str) -> bool:
    """Return whether the target has this backup; raise UsageError if it has a different one."""
    theirs = BackupDir(target, name)
    target_hash = _digest(theirs)
    if target_hash is None or (source_hash := _digest(open_backup(source, name))) is None:
        return False  # not copied yet, or just deleted from the source, which the copy reports
    if target_hash != source_hash:
        raise UsageError(
            f"{theirs.where} differs from the backup of the same name in {source.url}; delete it "
            "from the target, or copy to another repository"
        )
    return True


def _digest(backup_dir: BackupDir) -> bytes | None:
    """Return the SHA-256 of a backup's backupmeta, or None if it does not exist."""
    digest = hashlib.sha256()
    try:
        with backup_dir.open_file(META_NAME) as reader:
            for offset in range(0, reader.size, _CHUNK):
                digest.update(reader.read_at(offset, _CHUNK))
    except NotFoundError:
        return None
    return digest.digest()
