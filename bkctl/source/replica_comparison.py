"""Compare the replicas of every Region, in as many rounds of snapshots as that takes.

A lagging replica first gets its missing Raft entries from the other stores, so that the replicas
are at one index, where they must be equal. What is compared is the data visible at one timestamp,
which neither GC nor compaction changes.

Each Region is compared within one round. While ranges are screened by their digests, a running
store's files are released as in a backup. The ranges that differ are therefore narrowed down in the
next round, which also gives a replica that was at another index the time to catch up.
"""

from __future__ import annotations

import contextlib
import time
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.tso import compose
from bkctl.errors import LowSpaceError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.process.events import DoneRange, Listener
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.source.consistent_end import limit_of
from bkctl.source.dispatch.lost_readers import despite_lost_readers
from bkctl.source.model.context import Reading, RunContext
from bkctl.source.model.output import ScanOutput
from bkctl.source.model.replica_check import Difference, ReplicaCheck, name_stores
from bkctl.source.plan.open_stores import RenewableStores, open_request
from bkctl.source.plan.replan import plan_and_check
from bkctl.source.plan.tidb_safe_point import stored_safe_point
from bkctl.source.replicas.replica_sets import ReplicaSet, replica_sets
from bkctl.source.replicas.snapshots import RangeComparison, SnapshotComparison
from bkctl.source.scan.retry.released_files import STALLED, Renewals
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.verdict.notice import routine

if TYPE_CHECKING:
    from bkctl.raft.stores import Stores
    from bkctl.source.model.request import SourceRequest

_NOWHERE = StorageSpec("noop")
# The number of rounds in which a running store's replica may catch up.
_ATTEMPTS = 3
_PROGRESS_SECONDS = 60.0


def compare_replicas(request: SourceRequest, context: RunContext) -> ReplicaCheck:
    """Snapshot the request's stores, compare each Region's replicas, and return the differences.

    Only the requested keys are compared. Raise the errors of opening the stores, and LowSpaceError
    if low disk space keeps ending the snapshots before they have been read.
    """
    context.notify(routine("comparing the replicas of each Region"))
    rounds = _Rounds(request, replace(context, listener=_ComparisonLog(context)))
    renewals = Renewals(context.notify, has_plain_keys=False)
    while left := rounds.left:
        try:
            despite_lost_readers(rounds.take, context.notify)
        except LowSpaceError as e:
            if not renewals.begin(str(e), has_progressed=rounds.left != left):
                raise LowSpaceError(f"{e}; {STALLED}") from None
    return rounds.result()


def after_comparison[Request: SourceRequest](request: Request) -> Request:
    """Return the request with its end timestamp moved to now, unless that timestamp is fixed.

    Call this after comparing replicas, which can take so long that GC passes the original
    timestamp. Any data visible at the later time was either compared, or has been written since.
    """
    if not request.ends_now:
        return request
    end_ts = max(request.scope.end_ts, compose(int(time.time() * 1000)))
    return replace(request, scope=replace(request.scope, end_ts=end_ts))


class _Rounds:
    """The state of a replica comparison: the keys left to compare, and the differences so far."""

    def __init__(self, request: SourceRequest, context: RunContext) -> None:
        first, *others = (replace(e, borrows=True) for e in (request.source, *request.others))
        self._request = replace(request, source=first, others=tuple(others))
        self._context = context
        self._unscreened, self._suspect = request.scope.asked, NO_KEYS
        if request.outvoted and not request.compares_replicas:
            self._unscreened &= KeySet.of(each.keys for each in request.outvoted)
        self._of_all_voters = NO_KEYS
        self._attempts = 0
        self._regions: dict[int, bool] = {}
        self._differences: list[Difference] = []
        self._not_compared: list[UncoveredKeys] = []
        self._dropped = 0

    @property
    def left(self) -> tuple[KeySet, KeySet] | None:
        """The remaining work as (keys to compare by digest, keys to compare one by one).

        It is None once the replica comparison is finished.
        """
        return (self._unscreened, self._suspect) if self._unscreened or self._suspect else None

    def result(self) -> ReplicaCheck:
        """Return the result of the replica comparison, with the differences that were found."""
        compared = sum(self._regions.values())
        return ReplicaCheck(
            compared,
            len(self._regions) - compared,
            tuple(sorted(self._differences, key=lambda each: each.keys.start_key)),
            tuple(sorted(self._not_compared, key=lambda each: each.keys.start_key)),
            self._dropped,
            self._of_all_voters,
        )

    def take(self) -> None:
        """Take new store snapshots, and compare the replicas of as many keys as possible."""
        request, context, started_at = self._request, self._context, time.time()
        opening = partial(
            open_request, request, context.executor, context.is_cancelled, context.notify
        )
        with contextlib.ExitStack() as stack:
            opened = stack.enter_context(RenewableStores(opening))
            scope = request.scope.of_version(opened.stores.ident.api_version)
            regions = plan_and_check(opened, request, scope, 0, context.is_cancelled).regions
            stores = opened.stores
            is_live = any(source.is_live for source in stores.sources)
            narrows = not (is_live and self._unscreened)
            reading = Reading(
                request=request,
                scope=replace(scope, start_ts=0, end_ts=_timestamp(request, stores, started_at)),
                stores=stores,
                store_id=0,
                start_time=started_at,
                keeps_files=narrows,
            )
            output = ScanOutput(stack.enter_context(open_storage(_NOWHERE)), _NOWHERE, "replicas")
            staging = stack.enter_context(output.staging(request.source.work_dir))
            comparison = SnapshotComparison(reading, regions, context, output, staging)
            sets = partial(replica_sets, stores, regions, is_raw=scope.has_plain_keys)
            if self._unscreened:
                self._screen(comparison, list(sets(self._unscreened & scope.asked)))
            if narrows and self._suspect:
                is_last = not is_live or self._attempts + 1 == _ATTEMPTS
                self._narrow(comparison, list(sets(self._suspect)), stores, is_last=is_last)

    def _screen(self, comparison: SnapshotComparison, sets: list[ReplicaSet]) -> None:
        screened: list[KeyRange] = []
        suspect = [each.keys for each in sets if each.absent]
        self._of_all_voters |= KeySet.of(each.keys for each in sets if each.has_all_voters)
        for each in sets:
            region_id = each.brange.region.id
            self._regions[region_id] = (
                self._regions.get(region_id, False) or len(each.store_indexes) > 1
            )
        try:
            for each, agrees in comparison.screen(
                [each for each in sets if len(each.store_indexes) > 1 and not each.absent]
            ):
                (screened if agrees else suspect).append(each.keys)
            self._unscreened = NO_KEYS
        finally:
            self._unscreened -= KeySet.of((*screened, *suspect))
            self._suspect |= KeySet.of(suspect)

    def _narrow(
        self,
        comparison: SnapshotComparison,
        sets: list[ReplicaSet],
        stores: Stores,
        *,
        is_last: bool,
    ) -> None:
        done: list[KeyRange] = []
        alone = (RangeComparison(each) for each in sets if len(each.store_indexes) < 2)
        narrowed = comparison.narrow([each for each in sets if len(each.store_indexes) > 1])
        in_regions = KeySet.of(each.keys for each in sets)
        self._not_compared += (
            UncoveredKeys(keys, 0, "the stores no longer have a replica of these keys")
            for keys in (self._suspect - in_regions).ranges
        )
        self._suspect = in_regions
        try:
            for verdict in chain(alone, narrowed):
                behind = (*verdict.unequal, *verdict.replicas.absent)
                is_decided = all(each.is_decided for each in verdict.differences)
                if is_last or not behind or (verdict.differences and is_decided):
                    done.append(verdict.replicas.keys)
                    self._record(verdict, [stores.sources[n].ident.store_id for n in behind])
            self._attempts += 1
        finally:
            self._suspect -= KeySet.of(done)

    def _with_earlier_vote(self, found: Difference) -> Difference:
        """Return a difference between two replicas, with the tie broken by an earlier comparison.

        If exactly one of the two stores differed from the majority in these keys before, it counts
        as the damaged store. Otherwise `found` is returned unchanged.
        """
        earlier = (e for e in self._request.outvoted if KeySet((e.keys,)).has(found.keys))
        losers = {store_id for each in earlier for store_id in each.stores} & {*found.differing}
        if found.is_decided or len(found.differing) != 2 or len(losers) != 1:
            return found
        winners = tuple({*found.differing} - losers)
        return replace(found, differing=tuple(losers), majority=winners, fullest=0)

    def _record(self, verdict: RangeComparison, behind: list[int]) -> None:
        region_id = verdict.replicas.brange.region.id
        self._differences += map(self._with_earlier_vote, verdict.differences)
        self._dropped += verdict.has_dropped
        if behind:
            why = (
                f"the replica on {name_stores(behind)} is not at the same Raft index as the others"
            )
            self._not_compared.append(UncoveredKeys(verdict.replicas.keys, region_id, why))


def _timestamp(request: SourceRequest, stores: Stores, started_at: float) -> int:
    """Return the request's end timestamp, or a later one if GC may have passed it."""
    end_ts = request.scope.end_ts
    if request.scope.is_raw:  # Compaction has dropped the pairs that were expired by the snapshot.
        return max(end_ts, compose(int(time.time() * 1000)))
    if request.ends_now:
        end_ts = min(end_ts, limit_of(request, stores, started_at))
    point = stored_safe_point(stores)
    is_held = request.gc_hold is not None and request.gc_hold.protects(end_ts)
    is_live = any(source.is_live for source in stores.sources)
    if point is None and not is_held and (is_live or request.gc_safe_point is None):
        point = compose(int(started_at * 1000))
    return max(end_ts, point or 0, request.gc_safe_point or 0, stores.pd_safe_point or 0)


class _ComparisonLog(Listener):
    """Logs the progress of a long comparison, separately from the command's own statistics."""

    def __init__(self, context: RunContext) -> None:
        self._notify = context.notify
        self._total = self._done = 0
        self._logged_at = time.monotonic()

    def started(self, total_ranges: int, approximate_keys: int | None, jobs: int) -> None:
        self._total, self._done = total_ranges, 0

    def range_done(self, worker: int, done: DoneRange) -> None:
        self._done += 1
        if time.monotonic() - self._logged_at >= _PROGRESS_SECONDS:
            self._logged_at = time.monotonic()
            self._notify(routine(f"comparing replicas: {self._done:,} of {self._total:,} ranges"))
