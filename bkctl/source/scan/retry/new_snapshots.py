"""Scan key ranges again in new store snapshots, at the same timestamp.

Even with `--allow-minority`, a Region that has lost its quorum since the first plan is refused,
because the report lists only the Regions that had none in that plan.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from functools import partial
from operator import attrgetter

from msgspec import Struct, structs
from msgspec.structs import replace

from bkctl.errors import LowSpaceError, UsageError
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.regions.check import EPOCH_NOT_MATCH, NOT_LEADER
from bkctl.regions.plan import BackupRange
from bkctl.regions.spans import group_by_store, span_of
from bkctl.source.dispatch.digest_ranges import cut_by_sums
from bkctl.source.dispatch.lost_readers import despite_lost_readers
from bkctl.source.model.context import Reading, ReadPlan, RunContext
from bkctl.source.plan.build_plan import plan_reads
from bkctl.source.plan.open_stores import RenewableStores
from bkctl.source.plan.replan import plan_and_check
from bkctl.source.plan.tidb_safe_point import check_snapshot_safe_point
from bkctl.source.results import RangeFailure, RunResult
from bkctl.source.scan.range_sizes import balance_ranges, size_estimator, with_file_sections
from bkctl.source.scan.retry.loop import retry_failures
from bkctl.source.scan.retry.other_replicas import other_replicas
from bkctl.source.scan.retry.released_files import released_before, require_gc_held
from bkctl.source.scan.retry.some_stores import open_for_retry, renumbered
from bkctl.source.scan.snapshots import (
    bypassed_transactions,
    prepare_lock_resolution,
    scan_once,
    within,
)
from bkctl.source.worker.messages import ScanTask

_LOST = (
    "the Region lost its quorum during the backup; run the backup again, so that its report lists "
    "the Region as read from a minority"
)


class Rescan(Struct):
    """A callable that scans failed key ranges again in new store snapshots.

    `doubtful` are the keys that the plan already reports as lost or uncertain, and `minority`
    those that it reports as read without a quorum.
    """

    reading: Reading
    task: ScanTask
    context: RunContext
    doubtful: KeySet
    minority: KeySet

    def __call__(
        self, ranges: list[BackupRange], stores: frozenset[int] = frozenset()
    ) -> RunResult:
        """Scan the key `ranges` in new store snapshots, and return the files and failures.

        If `stores` has store indexes, only those stores are reopened, provided that they suffice.
        """
        try:
            return despite_lost_readers(partial(self._attempt, ranges, stores), self.context.notify)
        except LowSpaceError as e:  # while the new snapshots were being opened
            return released_before(ranges, e)

    def _attempt(self, ranges: list[BackupRange], stores: frozenset[int]) -> RunResult:
        reading, cancelled, executor = (
            self.reading,
            self.context.is_cancelled,
            self.context.executor,
        )
        reopen = partial(
            open_for_retry, reading.request, reading.stores, stores, ranges, executor, cancelled
        )
        with RenewableStores(reopen) as opened:
            found = plan_and_check(
                opened, reading.request, reading.scope, reading.store_id, cancelled
            )
            try:
                check_snapshot_safe_point(reading, opened.stores)
            except UsageError as e:
                # The GC safe point passed the backup timestamp during the wait for locks.
                return RunResult(failures=[RangeFailure(each, "other", str(e)) for each in ranges])
            if reading.split_factor:
                require_gc_held(reading, opened.stores)
            store_id = reading.store_id or opened.stores.ident.store_id
            request = reading.request.for_stores(opened.stores)
            reading = replace(
                reading, request=request, stores=opened.stores, store_id=store_id, reads_all=True
            )
            read = plan_reads(reading, found)
            read = refuse_lost_quorums(read, self.minority)
            usable = read.ranges
            if (
                reading.request.skips_damaged
            ):  # Newly found damage would be missing from the report.
                known = ALL_KEYS - (read.doubtful - self.doubtful)
                usable = within(usable, known, reading)
            read = replace(read, doubtful=read.doubtful | self.doubtful)
            split = [(brange, pieces_of(brange, usable)) for brange in ranges]
            snapshots = tuple(each.snapshot for each in read.reads)
            parts = [part for _, own in split for part in own]
            task = replace(
                self.task,
                snapshots=snapshots,
                routes=None,
                decides_locks=request.resolve_locks,
                bypassed=bypassed_transactions(reading),
            )
            if reading.split_factor:
                parts = balance_ranges(
                    parts,
                    with_file_sections(read, reading, task, self.context),
                    reading,
                    task,
                    self.context,
                )
            elif reading.base.sums:
                by_store = group_by_store(sorted(parts, key=span_of), len(snapshots))
                parts = [each for own in by_store for each in cut_by_sums(own, reading.base.sums)]
            task = prepare_lock_resolution(reading, task, parts, self.context, read)
            again = partial(scan_once, reading, task, context=self.context)
            result = again(parts, size_of=size_estimator(read) if reading.split_factor else None)
            result = retry_failures(result, other_replicas(read.current, again))
            result.repairs += read.repairs
            result.failures = renumbered(result.failures, opened.stores, self.reading.stores)
        refused = sorted(read.refused, key=lambda why: span_of(why.backup_range))
        result.failures += [_failure(brange, refused) for brange, own in split if not own]
        return result


def _failure(brange: BackupRange, refused: Sequence[RangeFailure]) -> RangeFailure:
    """Return the error for a key range that cannot be retried from a new store snapshot.

    If the new backup plan rejected overlapping keys (`refused`, in key order), that reason is used.
    Otherwise the error says that the Region has changed.
    """
    start, end = span_of(brange)
    number = bisect_right(refused, start, key=lambda why: span_of(why.backup_range)[1])
    if number < len(refused) and span_of(refused[number].backup_range)[0] < end:
        return RangeFailure(brange, refused[number].kind, refused[number].message)
    message = (
        "the region changed before bkctl could read it from a new snapshot; run the backup again"
    )
    return RangeFailure(brange, EPOCH_NOT_MATCH, message)


def pieces_of(brange: BackupRange, ranges: Sequence[BackupRange]) -> list[BackupRange]:
    """Split a key range at the boundaries of the `ranges` of a newer backup plan.

    Return an empty list if the newer plan does not cover the entire range.
    """
    end = brange.data_end_key
    first = bisect_right(ranges, brange.data_start_key, key=attrgetter("data_start_key")) - 1
    parts, next_key = [], brange.start_key
    for number in range(max(0, first), len(ranges)):
        planned = ranges[number]
        if planned.data_start_key >= end or max(planned.start_key, brange.start_key) != next_key:
            break
        piece_end = brange.end_key if end <= planned.data_end_key else planned.end_key
        parts.append(
            structs.replace(
                planned,
                start_key=next_key,
                end_key=piece_end,
                takes_all=brange.takes_all,
                is_compared=planned.is_compared and not brange.takes_all,
                as_of=brange.as_of,
            )
        )
        next_key = piece_end
    return parts if parts and span_of(parts[-1])[1] == end else []


def minority_keys(read: ReadPlan) -> KeySet:
    """Return the data keys that a plan reads without a quorum."""
    minority = set(read.minority)
    return KeySet.of(each.data_keys for each in read.plan.ranges if each.region.id in minority)


def refuse_lost_quorums(read: ReadPlan, reported: KeySet) -> ReadPlan:
    """Return a retry's plan, in which the ranges that have lost their Raft quorum fail.

    The keys in `reported` are exempt, because they were already reported as lacking a quorum.
    """
    minority = set(read.minority)
    lost = [
        RangeFailure(each, NOT_LEADER, _LOST)
        for each in read.ranges
        if each.region.id in minority and not reported.has(each.data_keys)
    ]
    return replace(read, refused=(*read.refused, *lost)) if lost else read
