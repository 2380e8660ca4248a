"""Plans a copy: which backups, none before what it builds on, and which the target has already."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import MappingProxyType

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.names import LATEST, META_NAME
from bkctl.repository.catalog.listing import Catalog, open_backup, read_catalog
from bkctl.repository.catalog.missing_files import find_lacking
from bkctl.repository.catalog.summary import BackupState, BackupSummary
from bkctl.storage.base import NotFoundError, Storage, side_by_side
from bkctl.storage.url import StorageSpec

_CHUNK = 1 << 20


class CopyRequest(Struct, frozen=True):
    """What to copy: the backups `names`, each with all it builds on, by default all there are.

    With `store_id`, all or the newest are those of that store. `rate_limit` bounds the bytes a
    second that are read from `source`. For `wait_lock` seconds it waits for other runs that write
    to `target`. Temporary files are made in `work_dir`, or beside what they become.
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
            raise UsageError(f"{self.source}: is source and target; give another target")
        if self.target.scheme == "noop":
            raise UsageError("noop:// keeps nothing; to read backups through, use bkctl verify")


class CopyPlan(Struct, frozen=True):
    """The backups to copy, in order; `present` names those that the target has already.

    `bases` are the names of backups that build on one, with that one's. `left_out` are those of a
    whole repository that cannot be copied, and why; `damaged` tells what is wrong with copies that
    the target has, which somebody has to remove.
    """

    backups: tuple[BackupSummary, ...]
    present: frozenset[str]
    bases: tuple[tuple[str, str], ...] = ()
    left_out: tuple[tuple[str, str], ...] = ()
    damaged: Mapping[str, str] = MappingProxyType({})
    warnings: tuple[str, ...] = ()

    @property
    def missing(self) -> tuple[BackupSummary, ...]:
        """What is to be copied."""
        there = self.present | self.damaged.keys()
        return tuple(backup for backup in self.backups if backup.name not in there)


def make_copy_plan(request: CopyRequest, source: Storage, target: Storage) -> CopyPlan:
    """Find out what a copy has to do, without reading a data file.

    Raises UsageError for backups that are not there or not finished, and where the target has
    others of their names; StorageError where a repository fails.
    """
    if target.stat(META_NAME) is not None:
        raise UsageError(f"{target.url}: is a single backup and no repository; give another place")
    catalog = read_catalog(source)
    left_out: tuple[tuple[str, str], ...] = ()
    if request.names:
        chosen = tuple(_named(catalog, request))
    else:
        chosen, left_out = _all(catalog, request)
    is_there = side_by_side(lambda backup: _is_there(source, target, backup.name), chosen)
    # A log backup grows, so its copy is never finished.
    present = [
        backup
        for backup, there in zip(chosen, is_there, strict=True)
        if there and backup.state is not BackupState.LOG
    ]
    lacking = find_lacking(target, present)
    bases = [(backup.name, catalog.chains.base_of(backup)) for backup in chosen]
    known = tuple((name, base.name) for name, base in bases if base is not None)
    return CopyPlan(
        chosen,
        frozenset(each.name for each in present) - lacking.keys(),
        known,
        left_out,
        {name: f"its copy is damaged: {each.remark}" for name, each in lacking.items()},
        _latest_warnings(catalog, request),
    )


def _latest_warnings(catalog: Catalog, request: CopyRequest) -> tuple[str, ...]:
    if LATEST not in request.names:
        return ()
    latest = catalog.chains.find(LATEST, store_id=request.store_id)
    return catalog.choice_warnings(latest, store_id=request.store_id)


def _named(catalog: Catalog, request: CopyRequest) -> Iterator[BackupSummary]:
    """The backups that are named and all they build on."""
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
    """All finished backups that have what they build on, and the others with the reason."""
    if request.store_id is not None:
        catalog = catalog.of_store(request.store_id)
    finished = [
        backup
        for backup in catalog.chains.oldest_first
        if backup.state is not BackupState.UNFINISHED
    ]
    if not finished:
        whose = "" if request.store_id is None else f" of store {request.store_id} alone"
        raise UsageError(f"{catalog.url}: holds no complete backup{whose}; check the URL")
    left_out = {
        each.name: "what it builds on is missing"
        for each in finished
        if catalog.chains.is_orphan(each)
    } | {each.name: each.remark for each in finished if each.state is BackupState.ENCRYPTED}
    chosen = tuple(backup for backup in finished if backup.name not in left_out)
    return chosen, tuple(sorted(left_out.items()))


def _is_there(source: Storage, target: Storage, name: str) -> bool:
    """Whether the target has this very backup; UsageError where it has another of that name."""
    theirs = BackupDir(target, name)
    there = _digest(theirs)
    if there is None or (ours := _digest(open_backup(source, name))) is None:
        return False  # ours was deleted just now, which the copy tells
    if there != ours:
        raise UsageError(
            f"{theirs.where} is another one than that of {source.url}; delete it, or copy to "
            "another place"
        )
    return True


def _digest(backup_dir: BackupDir) -> bytes | None:
    """The SHA-256 of a backup's description; None where there is none."""
    digest = hashlib.sha256()
    try:
        with backup_dir.open_file(META_NAME) as reader:
            for offset in range(0, reader.size, _CHUNK):
                digest.update(reader.read_at(offset, _CHUNK))
    except NotFoundError:
        return None
    return digest.digest()
