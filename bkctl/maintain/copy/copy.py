"""Copies backups into another repository, each with all it builds on, verified on the way.

1. plan   which backups, oldest first, and what the target has of them already
2. lock   the target: nothing else writes there meanwhile; the source is only read
3. copy   backup by backup (`copy.backup`), so that whatever ends it, what is there is whole

Files go as they are stored: those that are encrypted need no key, unless br encrypted backupmeta.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from enum import Enum

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.maintain.check.file import Finding
from bkctl.maintain.copy.backup import BackupCopy, Means
from bkctl.maintain.copy.log_backup import LogCopy
from bkctl.maintain.copy.plan import CopyPlan, CopyRequest, make_copy_plan
from bkctl.maintain.fetch.progress import Advance, FetchProgress
from bkctl.process.folders import PrivateFolder
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.catalog.listing import open_backup
from bkctl.repository.catalog.summary import BackupState, BackupSummary
from bkctl.repository.locking.lock import RepositoryLock, repository_lock
from bkctl.storage.base import NotFoundError, Storage
from bkctl.storage.limit import RateLimit, TokenBucket
from bkctl.storage.url import open_storage

_FOLDER = "bkctl-copy-"


class CopyState(str, Enum):
    """What became of a backup; `planned` is for what a dry run would copy."""

    COPIED = "copied"
    PRESENT = "present"
    PLANNED = "planned"
    DAMAGED = "damaged"
    LEFT_OUT = "left out"


class Copied(Struct, frozen=True):
    """What became of one backup, of so many files and bytes.

    `kept` of its files an earlier copy had brought. `why` tells what kept it from being copied, if
    that is no damage of its own, which is in `findings`.
    """

    name: str
    state: CopyState
    files: int = 0
    size: int = 0
    kept: int = 0
    findings: tuple[Finding, ...] = ()
    why: str = ""

    @property
    def is_there(self) -> bool:
        """Whether the target has it, or would."""
        return self.state not in (CopyState.DAMAGED, CopyState.LEFT_OUT)


class CopyResult(Struct, frozen=True):
    """What became of all backups, in the order of the copy."""

    backups: tuple[Copied, ...]
    seconds: float
    warnings: tuple[str, ...] = ()

    @property
    def is_whole(self) -> bool:
        """Whether nothing was damaged or left out."""
        return all(backup.is_there for backup in self.backups)


def plan_copy(request: CopyRequest) -> CopyResult:
    """Find out what a copy would do; errors as for `copy`."""
    begun = time.monotonic()
    with open_storage(request.source) as source, open_storage(request.target) as target:
        plan = make_copy_plan(request, source, target)
    told = [_known(plan, each) or _told(each, CopyState.PLANNED) for each in plan.backups]
    return CopyResult((*told, *_left_out(plan)), round(time.monotonic() - begun, 3), plan.warnings)


def copy(
    request: CopyRequest,
    advance: Advance = lambda progress: None,
    is_cancelled: Callable[[], bool] = lambda: False,
    notify: Callable[[str], None] = lambda message: None,
) -> CopyResult:
    """Copy what the target lacks; damage is in the result, and all other backups are there then.

    Raises UsageError where there are no such backups, or others of their names in the target;
    RepositoryLockedError where another run writes there, StorageError where a repository fails,
    CancelledError. `notify` is told what concerns the lock.
    """
    begun = time.monotonic()
    with open_storage(request.source) as source, open_storage(request.target) as target:
        make_copy_plan(request, source, target)  # or the lock would make a mistyped target
        with repository_lock(
            target, "copy", notify=notify, wait=request.wait_lock, is_cancelled=is_cancelled
        ) as lock:
            plan = make_copy_plan(request, source, target)
            copying = _Copying(request, source, target, lock)
            told = copying.run(plan, advance, is_cancelled)
    return CopyResult((*told, *_left_out(plan)), round(time.monotonic() - begun, 3), plan.warnings)


class _Copying:
    """Copies the backups of a plan one after the other."""

    def __init__(
        self, request: CopyRequest, source: Storage, target: Storage, lock: RepositoryLock
    ) -> None:
        self._request, self._source, self._target, self._lock = request, source, target, lock
        self._bases: dict[str, str] = {}

    def run(
        self, plan: CopyPlan, advance: Advance, is_cancelled: Callable[[], bool]
    ) -> list[Copied]:
        self._bases = dict(plan.bases)
        count = _Count(plan, advance)
        done: dict[str, Copied] = {}
        with PrivateFolder(_FOLDER, self._request.work_dir) as folder:
            rate = self._request.rate_limit
            bucket = rate and TokenBucket(RateLimit(rate, folder / "rate"))
            take = bucket.take if bucket else lambda nbytes: None
            means = Means(folder, take, count.add, is_cancelled)
            for backup in plan.backups:
                done[backup.name] = _known(plan, backup) or self._copy(backup, means, done)
        return list(done.values())

    def _copy(self, backup: BackupSummary, means: Means, done: Mapping[str, Copied]) -> Copied:
        base = done.get(self._bases.get(backup.name, ""))
        if base is not None and not base.is_there:
            why = f"builds on {base.name}, which is not there"
            return _told(backup, CopyState.LEFT_OUT, why=why)
        own, theirs = open_backup(self._source, backup.name), BackupDir(self._target, backup.name)
        if backup.state is BackupState.LOG:
            log = LogCopy(self._source, own, self._target, theirs, means)
            findings = log.run(self._lock.check)
            state = CopyState.DAMAGED if findings else CopyState.COPIED
            return Copied(backup.name, state, log.files, log.size, log.kept, findings)
        each = BackupCopy(own, theirs, self._target, means)
        try:
            findings = each.run(self._lock.check)
            is_gone = bool(findings) and not own.is_complete()
        except (UsageError, NotFoundError):
            is_gone = not own.is_complete()
            if not is_gone:
                raise
        if is_gone:
            # As a prune there does not wait for us, and the others are still wanted.
            return _told(backup, CopyState.LEFT_OUT, why="was deleted before it was copied")
        state = CopyState.DAMAGED if findings else CopyState.COPIED
        return _told(backup, state, kept=each.kept, findings=findings)


class _Count:
    """Counts files from several threads, and tells `advance` of each."""

    def __init__(self, plan: CopyPlan, advance: Advance) -> None:
        self._advance = advance
        self._counting = threading.Lock()
        self._files = self._size = 0
        self._total_files = sum(backup.facts.files for backup in plan.missing)
        self._total_size = sum(backup.facts.size for backup in plan.missing)

    def add(self, size: int) -> None:
        with self._counting:
            self._files += 1
            self._size += size
            total = max(self._total_files, self._files), max(self._total_size, self._size)
            self._advance(FetchProgress(self._files, total[0], self._size, total[1]))


def _known(plan: CopyPlan, backup: BackupSummary) -> Copied | None:
    """What is to be told of a backup that the target has; None for others."""
    if why := plan.damaged.get(backup.name):
        return _told(backup, CopyState.LEFT_OUT, why=f"{why}; remove it there with bkctl delete")
    return _told(backup, CopyState.PRESENT) if backup.name in plan.present else None


def _told(
    backup: BackupSummary,
    state: CopyState,
    kept: int = 0,
    findings: tuple[Finding, ...] = (),
    why: str = "",
) -> Copied:
    return Copied(backup.name, state, backup.facts.files, backup.facts.size, kept, findings, why)


def _left_out(plan: CopyPlan) -> list[Copied]:
    return [Copied(name, CopyState.LEFT_OUT, why=why) for name, why in plan.left_out]
