"""Runs a plan's ranges: workers take the next few ranges whenever they are free.

Each worker takes `batch_size` ranges from the shared progress, or more small ones, backs them up,
says how each went, and comes back for more until there are none.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.backup.dispatch.coalesce_ranges import as_one, members_of
from bkctl.backup.dispatch.executor import Executor, Runner
from bkctl.backup.dispatch.range_failure import RangeFailure
from bkctl.backup.worker.messages import (
    BackupTask,
    RangeAdvanced,
    RangeDone,
    RangeEvent,
    RangeFailed,
    RangeJob,
    RangesEnded,
    RangeStarted,
    StorageUsed,
)
from bkctl.errors import NoBaseError
from bkctl.mvcc.format.lock import DecidedLock
from bkctl.process.events import DoneRange, Listener
from bkctl.process.pool import Again, JobDone, JobLost, PoolEvent
from bkctl.regions.plan import BackupRange
from bkctl.repository.backupmeta.key_set import Content, KeyRange, UncoveredKeys
from bkctl.repository.backupmeta.meta import BackupFile

DEFAULT_BATCH_SIZE = 8
_POLL_SECONDS = 0.5
_MAX_DISPATCHES = 3
_SHARES = 2
# Small ranges go out by more than a batch: so many at most, of so many bytes in all.
_MOST_SMALL = 512
_SMALL_BYTES = 16 << 20


class Forward(Protocol):
    """Hands out the next ranges, at most `limit`; none when there are no more."""

    def forward(self, limit: int) -> list[BackupRange]:
        """The next ranges."""


class FairShares:
    """Hands out ranges in order: fewer towards the end, so that no worker has many left alone.

    Those that go out together are of one view, for which the executor has room.
    """

    def __init__(
        self,
        ranges: Iterable[BackupRange],
        executor: Executor,
        size_of: Callable[[BackupRange], int] | None = None,
    ) -> None:
        """`size_of` tells about how many bytes a range has, so that small ones go out by more."""
        self._executor, self._size_of = executor, size_of
        self._left: dict[int, deque[BackupRange]] = {}
        for brange in ranges:
            self._left.setdefault(brange.view, deque()).append(brange)

    def forward(self, limit: int) -> list[BackupRange]:
        """The next ranges, at most `limit` but for small ones.

        None when there are no more, or no room for them.
        """
        for view, left in self._left.items():
            if left and self._executor.room_in(view):
                fair = -(-len(left) // (self._executor.jobs_in(view) * _SHARES))
                taken = [left.popleft() for _ in range(min(limit, fair))]
                if self._size_of is not None:
                    size = sum(map(self._size_of, taken))
                    while len(taken) < min(fair, _MOST_SMALL):
                        size += self._size_of(left[0])
                        if size > _SMALL_BYTES:
                            break
                        taken.append(left.popleft())
                return taken
        return []


class RunResult(Struct):
    """What a run came to: files of the ranges that are done, and the failures.

    `unchanged` are the raw user keys of ranges that are done without a file, as the base has all of
    them, `in_full` those of ranges that needed no base, `contents` tell what ranges show. With
    `has_losses`, workers died: files of theirs may be there that are no one's. `lost` are keys that
    were given up, for damage. `newest_ts` is the newest commit that was seen.
    """

    done: int = 0
    done_ranges: list[BackupRange] = field(default_factory=list)
    files: list[BackupFile] = field(default_factory=list)
    failures: list[RangeFailure] = field(default_factory=list)
    decided_locks: list[DecidedLock] = field(default_factory=list)
    cancelled: bool = False
    has_losses: bool = False
    unchanged: list[KeyRange] = field(default_factory=list)
    in_full: list[KeyRange] = field(default_factory=list)
    lost: list[UncoveredKeys] = field(default_factory=list)
    contents: list[Content] = field(default_factory=list)
    newest_ts: int = 0


class _Open:
    """A range that is handed out and has not ended."""

    __slots__ = ("backup_range", "dispatches", "started")

    def __init__(self, backup_range: BackupRange) -> None:
        self.backup_range = backup_range
        self.dispatches = 0
        self.started = False


class BackupRun:
    """One pass over a progress; `run` drives the pool until every range has ended."""

    def __init__(
        self,
        pool: Runner,
        task: BackupTask,
        progress: Forward,
        listener: Listener,
        *,
        batch_size: int = DEFAULT_BATCH_SIZE,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        self._pool, self._task, self._progress = pool, task, progress
        self._listener = listener
        self._batch_size = batch_size
        self._is_cancelled = is_cancelled
        self._open: dict[int, _Open] = {}
        self._next_number = 0
        self._result = RunResult()

    def run(self) -> RunResult:
        """Back up all ranges; errors of single ranges are in the result.

        When `is_cancelled` turns true, running ranges stop before their next batch of entries.
        """
        while True:
            if self._is_cancelled() and not self._result.cancelled:
                self._result.cancelled = True
                self._pool.cancel()
            while not self._result.cancelled and self._pool.free and self._submit_next():
                pass
            if not self._pool.busy:
                return self._result
            for event in self._pool.wait(_POLL_SECONDS):
                self._handle(event)

    def _submit_next(self) -> bool:
        ranges = self._progress.forward(self._batch_size)
        self._submit_new(ranges)
        return bool(ranges)

    def _submit_new(self, ranges: Sequence[BackupRange]) -> None:
        numbers = range(self._next_number, self._next_number + len(ranges))
        self._next_number += len(ranges)
        for number, backup_range in zip(numbers, ranges, strict=True):
            self._open[number] = _Open(backup_range)
        self._submit(list(numbers))

    def _submit(self, numbers: list[int]) -> None:
        if not numbers:
            return
        for number in numbers:
            self._open[number].dispatches += 1
        job = RangeJob(
            self._task,
            tuple((number, as_one(self._open[number].backup_range)) for number in numbers),
        )
        self._pool.submit(job)

    def _handle(self, event: PoolEvent) -> None:
        if isinstance(event, JobLost):
            self._lost(event)
        elif isinstance(event, JobDone):
            if not self._result.cancelled:
                for number in self._unfinished(event.job):
                    self._fail(event.worker, number, "other", "the worker left the range out")
        elif isinstance(event.event, RangesEnded):
            self._result.newest_ts = max(self._result.newest_ts, event.event.newest_ts)
            for end in event.event.ends:
                self._told(event.worker, end)
        else:
            self._told(event.worker, event.event)

    def _told(self, worker: int, told: RangeEvent) -> None:
        if isinstance(told, RangeStarted):
            self._open[told.number].started = True
            self._listener.range_started(worker, self._open[told.number].backup_range)
        elif isinstance(told, RangeAdvanced):
            self._listener.advanced(worker, told.kvs, told.plain_bytes)
        elif isinstance(told, RangeDone):
            self._done(worker, told)
        elif isinstance(told, RangeFailed):
            self._fail(worker, told.number, told.kind, told.message, told.raw_key)
        elif isinstance(told, StorageUsed):
            self._listener.storage_used(told.counts)

    def _done(self, worker: int, told: RangeDone) -> None:
        backup_range = self._open.pop(told.number).backup_range
        self._result.done += 1
        self._result.done_ranges.append(backup_range)
        self._result.files += told.files
        if backup_range.takes_all and not told.is_unchanged:
            keys = KeyRange(backup_range.raw_start_key, backup_range.raw_end_key)
            self._result.in_full.append(keys)
        if told.is_unchanged:
            keys = KeyRange(backup_range.raw_start_key, backup_range.raw_end_key)
            self._result.unchanged.append(keys)
        if told.content:
            keys = KeyRange(backup_range.raw_start_key, backup_range.raw_end_key)
            self._result.contents.append(Content(keys, told.content))
        self._result.decided_locks += told.decided_locks
        done = DoneRange(
            backup_range,
            sum(file.total_kvs for file in told.files),
            sum(file.total_bytes for file in told.files),
            sum(file.size for file in told.files),
            told.files,
            told.seconds,
            len(members_of(backup_range)),
        )
        self._listener.range_done(worker, done)

    def _fail(
        self, worker: int, number: int, kind: str, message: str, raw_key: bytes | None = None
    ) -> None:
        members = members_of(self._open.pop(number).backup_range)
        if kind == NoBaseError.kind and len(members) == 1 and not self._result.cancelled:
            self._submit_new([replace(members[0], takes_all=True, is_compared=False)])
            return
        if len(members) > 1 and kind != "storage" and not self._result.cancelled:
            # Only some of them have to fail.
            self._submit_new(members)
            return
        for backup_range in members:
            self._result.failures.append(RangeFailure(backup_range, kind, message, raw_key))
            self._listener.range_failed(worker, backup_range, kind, message)

    def _lost(self, lost: JobLost) -> None:
        """A worker died: the range it had in work fails, the others go to another.

        Files of those may have been on their way.
        """
        self._result.has_losses = True
        if self._is_cancelled():
            # What stops a service sends its signal to all of its processes.
            return
        again = []
        unfinished = self._unfinished(lost.job)
        at_hand = [number for number in unfinished if self._open[number].started][-1:]
        for number in unfinished:
            is_tried = lost.again is Again.ALL or number not in at_hand
            if lost.again is Again.NOTHING:
                self._fail(lost.worker, number, "other", lost.reason)
            elif not is_tried or self._open[number].dispatches >= _MAX_DISPATCHES:
                self._fail(lost.worker, number, "other", f"the worker process died: {lost.reason}")
            else:
                self._open[number].started = False
                again.append(number)
        if not self._result.cancelled:
            self._submit(again)

    def _unfinished(self, job: RangeJob) -> list[int]:
        return [number for number, _ in job.ranges if number in self._open]
