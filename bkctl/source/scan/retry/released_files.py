"""Continue from new store snapshots after one has released its files to free TiKV's disk space.

A later snapshot has the same data at the end timestamp, provided that GC has not passed it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import LowSpaceError, UsageError
from bkctl.source.dispatch.coalesce_ranges import members_of
from bkctl.source.gc_hold import check_gc_safe_point
from bkctl.source.plan.gc_passed import has_accepted_gc
from bkctl.source.plan.tidb_safe_point import stored_safe_point
from bkctl.source.results import RangeFailure, RunResult
from bkctl.source.scan.retry.loop import ranges_of
from bkctl.store.snapshot.space_guard import Needs
from bkctl.verdict.notice import Notify, routine

if TYPE_CHECKING:
    from bkctl.raft.stores import Stores
    from bkctl.regions.plan import BackupRange
    from bkctl.source.model.context import Reading

# Each stall splits the ranges. If a 64th of a range cannot finish, more snapshots rarely help.
_MOST_STALLS = 4
_PIECES_PER_STALL = 4
_UNVERSIONED = (
    "RawKV data without timestamps is saved as it is when each key range is read, so the backup "
    "is not of one point in time; if it must be, free some space on the volume and back up again"
)
STALLED = (
    f"this happened {_MOST_STALLS} times in a row, and no key range could be finished; free some "
    "space on the volume, or let bkctl read faster (--read-limit, --rate-limit)"
)


class Renewals:
    """Counts how often low disk space forces new store snapshots, to stop a run that is stuck.

    `split_factor` is how many times smaller the ranges must be to finish within one snapshot.
    """

    def __init__(self, notify: Notify, *, has_plain_keys: bool) -> None:
        self._warns, self._notify = has_plain_keys, notify
        self._stalls = 0
        self.split_factor = 1

    def begin(self, reason: str, *, has_progressed: bool) -> bool:
        """Return whether to take another store snapshot, and if so tell the user the `reason`.

        `has_progressed` says whether any work was finished in the previous snapshot. Without
        progress, the key ranges are made smaller, and after several such snapshots the result is
        False.
        """
        self._stalls = 0 if has_progressed else self._stalls + 1
        if self._stalls >= _MOST_STALLS:
            return False
        if self._stalls:
            self.split_factor *= _PIECES_PER_STALL
        self._notify(routine(f"{reason}; taking a new snapshot"))
        if self._warns:
            self._warns = False
            self._notify(f"{reason}; {_UNVERSIONED}")
        return True


class NewSnapshots:
    """Retries ranges in new store snapshots, after the old ones released files to free space.

    `again` scans ranges in new snapshots. Its split factor says how many times smaller than usual
    to make the ranges.
    """

    def __init__(
        self, again: Callable[[list[BackupRange], int], RunResult], renewals: Renewals
    ) -> None:
        self._again, self._renewals, self._done = again, renewals, 0

    def treats(self, failure: RangeFailure) -> bool:
        return failure.kind == LowSpaceError.kind

    def apply(self, failed: list[RangeFailure], so_far: RunResult) -> RunResult:
        reason, has_progressed, self._done = (
            failed[0].message,
            so_far.done > self._done,
            so_far.done,
        )
        if not self._renewals.begin(reason, has_progressed=has_progressed):
            return _given_up(failed, f"{reason}; {STALLED}")
        try:
            return self._again(ranges_of(failed), self._renewals.split_factor)
        except UnprotectedError as e:
            return _given_up(failed, f"{reason}; {e}")


def released_before(ranges: Iterable[BackupRange], error: LowSpaceError) -> RunResult:
    """Return a scan result in which all `ranges` have failed with the low disk space `error`.

    This is for store snapshots that gave up their files before the scan began.
    """
    members = (member for brange in ranges for member in members_of(brange))
    return RunResult(failures=[RangeFailure(each, error.kind, str(error)) for each in members])


def have_released(stores: Stores) -> bool:
    """Return whether low disk space made a store snapshot give up its files before any scan."""
    return any(source.keep_only(Needs(is_everything=True)) for source in stores.sources)


def _given_up(failures: list[RangeFailure], message: str) -> RunResult:
    return RunResult(failures=[replace(each, kind="storage", message=message) for each in failures])


class UnprotectedError(UsageError):
    """A scan cannot continue in new store snapshots, as GC may have removed needed versions."""


def require_gc_held(reading: Reading, stores: Stores, *, is_claimed: bool = True) -> None:
    """Raise UnprotectedError if GC may have removed needed versions from the new snapshots.

    A GC safe point that was specified or fetched at the start says nothing about `stores`, which
    were opened later. `is_claimed` means that an unfinished backup or export exists, so that the
    error can advise --resume.
    """
    request, scope = reading.request, reading.scope
    is_held = request.gc_hold is not None and request.gc_hold.is_set
    if scope.has_plain_keys or is_held or has_accepted_gc(request):
        return
    point, lacks_pd = stores.pd_safe_point, request.cluster is None
    if not (point or scope.is_raw):
        point = stored_safe_point(stores) or point
    if point is None:
        resumes = is_claimed and reading.is_resumable and not reading.is_part
        again = "continue with --resume" if resumes else "run the command again"
        raise UnprotectedError(
            "bkctl cannot continue from a new snapshot, because nothing holds back GC; "
            f"{'use --pd to hold it, or ' * lacks_pd}{again} before GC passes the end timestamp"
        )
    try:
        # With a base backup, a new snapshot is compared with it and needs no older versions.
        check_gc_safe_point(point, 0 if reading.base.name else scope.start_ts, scope.end_ts)
    except UsageError:
        raise UnprotectedError(
            "bkctl cannot continue from a new snapshot, because GC has removed versions that it "
            f"needs; start again{' with --pd, which holds back GC' * lacks_pd}"
        ) from None
