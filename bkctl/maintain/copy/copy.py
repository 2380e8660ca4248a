"""Copy backups with their backup chains to another repository, verifying each file.

    1. plan   select the backups, oldest first, and find those that the target already has
    2. lock   lock the target against other writers; the source is only read
    3. copy   copy one backup at a time, so that an interruption leaves valid chains

Files are copied as stored, so encrypted files need no key unless br encrypted backupmeta too.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.maintain.copy.backup import BackupCopy, CopyContext
from bkctl.maintain.copy.log_backup import LogCopy
from bkctl.maintain.copy.plan import CopyPlan, CopyRequest, is_repository, make_copy_plan
from bkctl.maintain.fetch.progress import Advance, FileCounter
from bkctl.process.folders import PrivateFolder
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.catalog.adoption import copy_adoptions, record_adoptions
from bkctl.repository.catalog.checks import FAILS_WITH_KEY, CheckRecords
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.listing import finding_by, open_backup
from bkctl.repository.locking.lock import RepositoryLock, repository_lock
from bkctl.storage.base import DeniedError, NotFoundError, Storage
from bkctl.storage.limit import RateLimit, TokenBucket
from bkctl.storage.url import open_storage
from bkctl.verdict.notice import Message, Notify
from bkctl.verify.files.file import Finding

_FOLDER = "bkctl-copy-"


class CopyState(StrEnum):
    """The outcome of copying one backup; a dry run reports `planned`."""

    COPIED = "copied"
    PRESENT = "present"
    PLANNED = "planned"
    DAMAGED = "damaged"
    LEFT_OUT = "left out"


class Copied(Struct, frozen=True):
    """The result of copying one backup to another repository.

    - `files`, `size`: the backup's number of files, and its size in bytes.
    - `kept`: the number of files that an earlier, interrupted copy had transferred.
    - `findings`: corruption found in the backup.
    - `why`: any other reason why the backup was not copied.
    - `is_unreadable`: whether that reason is its key or its format, and no fault of the backup.
    """

    name: str
    state: CopyState
    files: int = 0
    size: int = 0
    kept: int = 0
    findings: tuple[Finding, ...] = ()
    why: str = ""
    is_unreadable: bool = False

    @property
    def is_there(self) -> bool:
        """Whether the target repository has the backup after the copy.

        In a dry run, a backup that would be copied counts too.
        """
        return self.state not in (CopyState.DAMAGED, CopyState.LEFT_OUT)


class CopyResult(Struct, frozen=True):
    """The outcome of `bkctl copy`: one entry per backup, in the order of copying."""

    backups: tuple[Copied, ...]
    seconds: float
    warnings: tuple[Message, ...] = ()

    @property
    def is_whole(self) -> bool:
        """Whether the copy fully succeeded: no backup was corrupt or had to be skipped."""
        return all(backup.is_there for backup in self.backups)


def plan_copy(request: CopyRequest) -> CopyResult:
    """Return which backups `bkctl copy` would copy, without copying anything.

    Raise UsageError if a backup does not exist or the target has a different one of that name.
    Raise StorageError if a repository fails.
    """
    started_at = time.monotonic()
    with open_storage(request.source) as source, open_storage(request.target) as target:
        plan = make_copy_plan(request, source, target)
    results = [
        _existing_result(plan, each) or _make_result(each, CopyState.PLANNED)
        for each in plan.backups
    ]
    return _result(plan, results, started_at)


def _result(plan: CopyPlan, results: list[Copied], started_at: float) -> CopyResult:
    seconds = round(time.monotonic() - started_at, 3)
    return CopyResult((*results, *_left_out(plan)), seconds, plan.warnings)


def copy(
    request: CopyRequest,
    advance: Advance = lambda progress: None,
    is_cancelled: Callable[[], bool] = lambda: False,
    notify: Notify = lambda message: None,
) -> CopyResult:
    """Copy the backups that the target does not have, and return the result for each.

    A corrupt backup is reported in the result and does not stop the others. `notify` receives
    messages about the repository lock. Raise UsageError if a backup does not exist or the target
    has a different one of that name, RepositoryLockedError if another run writes to the target,
    StorageError or CancelledError.
    """
    started_at = time.monotonic()
    with open_storage(request.source) as source, open_storage(request.target) as target:
        if not is_repository(target):
            make_copy_plan(request, source, target)  # validate first: locking creates the target
        with repository_lock(
            target, "copy", notify=notify, wait=request.wait_lock, is_cancelled=is_cancelled
        ) as lock:
            plan = make_copy_plan(request, source, target)
            copying = _Copier(request, source, target, lock)
            results = copying.run(plan, advance, is_cancelled)
    return _result(replace(plan, warnings=(*plan.warnings, *copying.warnings)), results, started_at)


class _Copier:
    """Copies the backups of a copy plan to the target repository, one after the other."""

    def __init__(
        self, request: CopyRequest, source: Storage, target: Storage, lock: RepositoryLock
    ) -> None:
        self._request, self._source, self._target, self._lock = request, source, target, lock
        self._bases: dict[str, str] = {}
        self.warnings: list[str] = []

    def run(
        self, plan: CopyPlan, advance: Advance, is_cancelled: Callable[[], bool]
    ) -> list[Copied]:
        self._bases = dict(plan.bases)
        facts = [backup.facts for backup in plan.missing]
        count = FileCounter(sum(e.files for e in facts), sum(e.size for e in facts), advance)
        done: dict[str, Copied] = {}
        records = CheckRecords(self._target)
        if plan.has_records:
            copy_adoptions(self._source, self._target, plan.backups)
            record_adoptions(self._target, plan.adopted)
            records.add_clones(plan.markers)
        with PrivateFolder(_FOLDER, self._request.work_dir) as folder:
            rate = self._request.rate_limit
            bucket = rate and TokenBucket(RateLimit(rate, folder / "rate"))
            take = bucket.take if bucket else lambda nbytes: None
            context = CopyContext(folder, take, count.add, is_cancelled, is_throttled=bool(rate))
            for backup in plan.backups:
                done[backup.name] = _existing_result(plan, backup) or self._copy(
                    backup, context, done
                )
                if done[backup.name].is_there:  # Unlike a corrupt file, wrong data is copied.
                    differences = [each for each in backup.findings if each.is_difference]
                    if (later := plan.witnesses.get(backup.name)) and not self._has(later):
                        differences.append(finding_by(later))
                    records.update(backup.subject, differences)
        for backup in plan.backups:
            # The later backup has corrected the data, so it must not inherit its own finding.
            if (later := plan.witnesses.get(backup.name)) and self._has(later):
                stored = (each for each in records.findings(backup.subject) if each.is_undecided)
                records.update(
                    backup.subject, (), [e for e in stored if e.found_at == later.created]
                )
        return list(done.values())

    def _has(self, backup: BackupSummary) -> bool:
        return BackupDir(self._target, backup.name).is_complete()

    def _bases_of(self, name: str) -> Iterator[str]:
        while name := self._bases.get(name, ""):
            yield name

    def _copy(
        self, backup: BackupSummary, context: CopyContext, done: Mapping[str, Copied]
    ) -> Copied:
        base = done.get(self._bases.get(backup.name, ""))
        if base is not None and not base.is_there:
            why = f"depends on {base.name}, which was not copied"
            return _make_result(backup, CopyState.LEFT_OUT, why=why)
        own, theirs = open_backup(self._source, backup.name), BackupDir(self._target, backup.name)
        if backup.state is BackupState.LOG:
            log = LogCopy(self._source, own, self._target, theirs, context)
            findings = log.run(self._lock.check)
            state = CopyState.DAMAGED if findings else CopyState.COPIED
            return Copied(backup.name, state, log.files, log.size, log.kept, findings)
        unseen = tuple(
            Finding(e.file, None, FAILS_WITH_KEY) for e in backup.findings if e.needs_key
        )
        if unseen and backup.facts.trust is not Trust.AUTHENTICATED:  # Its hashes would pass.
            return _make_result(backup, CopyState.DAMAGED, findings=unseen)
        each = BackupCopy(own, theirs, self._target, context)
        try:
            findings = each.run(self._lock.check, self._bases_of(backup.name))
            is_gone = bool(findings) and not own.is_complete()
        except DeniedError as e:
            if e.url != self._source.url:
                raise  # The target would refuse the other backups too.
            return _make_result(backup, CopyState.LEFT_OUT, why=str(e))
        except (UsageError, NotFoundError):
            is_gone = not own.is_complete()
            if not is_gone:
                raise
        if is_gone:
            # A prune of the source does not wait for this copy; continue with the other backups.
            return _make_result(
                backup, CopyState.LEFT_OUT, why="the backup was deleted before it was copied"
            )
        self.warnings += each.warnings
        state = CopyState.DAMAGED if findings else CopyState.COPIED
        return _make_result(backup, state, kept=each.kept, findings=findings)


def _existing_result(plan: CopyPlan, backup: BackupSummary) -> Copied | None:
    """Return the copy result for a backup that the target already has, or None if it does not."""
    if why := plan.damaged.get(backup.name):
        return _make_result(
            backup, CopyState.LEFT_OUT, why=f"{why}; remove it from the target with bkctl delete"
        )
    return _make_result(backup, CopyState.PRESENT) if backup.name in plan.present else None


def _make_result(
    backup: BackupSummary,
    state: CopyState,
    kept: int = 0,
    findings: tuple[Finding, ...] = (),
    why: str = "",
) -> Copied:
    return Copied(backup.name, state, backup.facts.files, backup.facts.size, kept, findings, why)


def _left_out(plan: CopyPlan) -> list[Copied]:
    return [
        Copied(name, CopyState.LEFT_OUT, why=why, is_unreadable=name in plan.unreadable)
        for name, why in plan.left_out
    ]
