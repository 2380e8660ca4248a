"""Omit the keys that turn out to be unreadable during a scan (`--skip-damaged`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.errors import LowSpaceError, ShortageError
from bkctl.keys import KeyRange, KeySet
from bkctl.regions.spans import keys_span
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.source.plan.absent_stores import find_outage
from bkctl.source.plan.damaged_store import hide
from bkctl.source.results import LOCKED, RangeFailure, RunResult
from bkctl.source.scan.retry.loop import ranges_of, retry_failures
from bkctl.source.scan.snapshots import scan_once
from bkctl.source.worker.messages import ScanTask

if TYPE_CHECKING:
    from bkctl.regions.plan import BackupRange
    from bkctl.source.model.context import Reading, ReadPlan, RunContext


# How often a range is retried with one more key excluded, before the rest of it is omitted.
_ROUNDS = 64
# The number of runs of keys without values that all ranges together, or else each range, may list.
_MOST_LISTED, _LEAST_LISTED = 5000, 4
_UNDECIDED = (
    "the key is locked by a transaction whose outcome is unknown, because no store has an intact "
    "record of its commit or rollback"
)


def omit_unreadable_keys(
    result: RunResult, reading: Reading, task: ScanTask, read: ReadPlan, context: RunContext
) -> RunResult:
    """Retry failed key ranges without their unreadable keys, and report those keys as lost."""
    undecided = _OmitUndecided(reading, task, read, context)
    corrupt = _OmitFailedKeys(undecided.again, with_locked=_omits_locked_keys(reading))
    return retry_failures(result, (undecided, _OmitMissingValues(undecided), corrupt))


def allow_omission[ReadingT: Reading](reading: ReadingT) -> ReadingT:
    """Return a copy of `reading` whose scan omits unreadable keys instead of failing."""
    return replace(reading, may_omit=reading.request.skips_damaged)


def has_unreadable_keys(reading: Reading, result: RunResult) -> bool:
    """Return whether `--skip-damaged` could omit the failed keys from a partial backup."""
    if not reading.request.skips_damaged or reading.may_omit or result.cancelled:
        return False
    with_locked = _omits_locked_keys(reading)
    return bool(result.failures) and all(_is_omitted(e, with_locked) for e in result.failures)


def _is_omitted(failure: RangeFailure, with_locked: bool) -> bool:
    return failure.is_damage or (with_locked and failure.kind == LOCKED)


def _omits_locked_keys(reading: Reading) -> bool:
    """Return whether keys with unresolved transaction locks are omitted and reported as lost.

    That applies only if no running cluster will resolve the locks.
    """
    is_running = any(source.is_live for source in reading.stores.sources)
    request = reading.request
    if is_running and find_outage(reading) is not None:
        return True
    return request.resolve_locks and not (is_running and request.cluster)


class _OmitUndecided:
    """Retries locked ranges without the keys whose locks cannot be resolved."""

    def __init__(
        self, reading: Reading, task: ScanTask, read: ReadPlan, context: RunContext
    ) -> None:
        self._reading, self._task, self._read, self._context = reading, task, read, context
        self._is_open = _omits_locked_keys(reading)

    def again(self, ranges: list[BackupRange]) -> RunResult:
        """Scan `ranges` in the same snapshots, without the keys that have been omitted."""
        return scan_once(self._reading, self._task, ranges, self._context)

    def omit_values(self, most_listed: int) -> None:
        """Have the workers of all further scans omit the keys whose values cannot be read.

        The workers list at most `most_listed` runs of omitted keys for each key range.
        """
        self._task = replace(self._task, most_omitted=most_listed, writes_checkpoints=False)

    def treats(self, failure: RangeFailure) -> bool:
        return self._is_open and failure.kind == LOCKED

    def apply(self, failed: list[RangeFailure], so_far: RunResult) -> RunResult:
        self._is_open, reading, locked = False, self._reading, ranges_of(failed)
        executor = self._context.executor
        known = KeySet.of(each.keys for each in self._read.lost)
        try:
            found = executor.find_undecided_keys(self._task, locked, self._context.is_cancelled)
        except LowSpaceError as e:  # Files have been written, so the run cannot start over.
            raise ShortageError(f"{e}; continue with --resume") from None
        lost = [UncoveredKeys(keys, 0, _UNDECIDED) for keys in found if not known.has(keys)]
        hidden = known | KeySet.of(each.keys for each in lost)
        spans = [keys_span(keys, reading.scope.has_plain_keys) for keys in hidden.ranges]
        # A checkpoint cannot list the omitted keys, so a resumed run has to find them again.
        path = hide(spans, reading, executor, "undecided")
        self._task = replace(self._task, hidden=path, writes_checkpoints=False)
        result = self.again(locked)
        return replace(result, lost=[*lost, *result.lost])


class _OmitMissingValues:
    """Retries corrupt ranges once, without all keys whose values are missing or unreadable."""

    def __init__(self, scans: _OmitUndecided) -> None:
        self._scans, self._is_used = scans, False

    def treats(self, failure: RangeFailure) -> bool:
        return failure.is_damage and not (self._is_used or failure.backup_range.is_raw)

    def apply(self, failed: list[RangeFailure], so_far: RunResult) -> RunResult:
        self._is_used = True
        self._scans.omit_values(max(_LEAST_LISTED, _MOST_LISTED // len(failed)))
        return self._scans.again(ranges_of(failed))


class _OmitFailedKeys:
    """Retries corrupt ranges without the key at which each has failed.

    An entire range is omitted if that key is unknown, or if the range still fails after `_ROUNDS`
    retries. With `with_locked`, keys whose transaction locks cannot be resolved are omitted too.
    """

    def __init__(
        self, again: Callable[[list[BackupRange]], RunResult], *, with_locked: bool
    ) -> None:
        self._again, self._rounds = again, 0
        self._with_locked = with_locked

    def treats(self, failure: RangeFailure) -> bool:
        return _is_omitted(failure, self._with_locked)

    def apply(self, failed: list[RangeFailure], so_far: RunResult) -> RunResult:
        self._rounds += 1
        lost: list[UncoveredKeys] = []
        left: list[BackupRange] = []
        for failure in failed:
            parts = () if self._rounds > _ROUNDS else tuple(_ranges_around_failed_key(failure))
            left += parts
            brange = failure.backup_range
            keys = brange.raw_keys
            if parts and failure.raw_key is not None:
                keys = KeyRange(failure.raw_key, failure.raw_key + b"\0")
            lost.append(UncoveredKeys(keys, brange.region.id, failure.message))
        result = self._again(left) if left else RunResult()
        return replace(result, lost=[*lost, *result.lost])


def _ranges_around_failed_key(failure: RangeFailure) -> Iterator[BackupRange]:
    """Yield the parts of a failed key range before and after the key that caused the failure.

    Yield nothing if that key is unknown.
    """
    if failure.raw_key is None:
        return
    brange = failure.backup_range
    key, next_key = (
        each if brange.is_raw else encode(each)
        for each in (failure.raw_key, failure.raw_key + b"\0")
    )
    if brange.start_key < key:
        yield replace(brange, end_key=key)
    if not brange.end_key or next_key < brange.end_key:
        yield replace(brange, start_key=next_key)
