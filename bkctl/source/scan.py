"""Run the unfinished ranges of a plan on the workers, and retry those blocked
by transaction locks.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, structs
from msgspec.structs import replace

from bkctl.backup.incremental.content_digests import cut_by_contents, cut_by_sums
from bkctl.cluster.regions import ClusterRegions
from bkctl.cluster.salvaged_stores import SalvagedStores
from bkctl.cluster.stores import Stores
from bkctl.errors import LowSpaceError, ShortageError, UsageError
from bkctl.process.files.trees import remove_folder
from bkctl.process.folders import PrivateFolder
from bkctl.process.shortage import cores
from bkctl.regions.check import EPOCH_NOT_MATCH
from bkctl.regions.plan import BackupRange, Plan
from bkctl.repository.backupmeta.key_set import ALL_KEYS, NO_KEYS, KeySet
from bkctl.source.dispatch.coalesce_ranges import join, members_of
from bkctl.source.dispatch.dispatcher import DEFAULT_BATCH_SIZE, BackupRun, FairShares, RunResult
from bkctl.source.dispatch.lock_retry import LOCKED, joined
from bkctl.source.dispatch.lost_readers import ReaderLostError, despite_lost_readers
from bkctl.source.dispatch.needed_files import NeededFiles
from bkctl.source.dispatch.range_failure import RangeFailure
from bkctl.source.dispatch.split_ranges import Sizes, balance, subdivided
from bkctl.source.model.context import Claimed, Job, ReadPlan, RunContext
from bkctl.source.model.key_coverage import limited_to
from bkctl.source.model.range_progress import (
    group_by_store,
    keys_span,
    span_of,
    subtract_spans,
)
from bkctl.source.plan.build_plan import plan_reads
from bkctl.source.plan.damaged_store import (
    has_unreadable_keys,
    hide,
    retry_without_corrupt_keys,
    undecided_keys,
)
from bkctl.source.plan.lost_quorum import minority_keys, refuse_lost_quorums
from bkctl.source.plan.open_stores import RenewableStores, can_repair
from bkctl.source.plan.renewal import (
    Renewals,
    continue_after_release,
    released_before,
    require_gc_held,
)
from bkctl.source.plan.replan import build_plan_input, plan_and_check
from bkctl.source.plan.retries import (
    retry_corrupt_ranges,
    retry_locked_ranges,
    retry_on_other_hosts,
    retry_on_other_replicas,
    retry_without_corrupt_stores,
)
from bkctl.source.plan.some_stores import open_for_retry, renumbered, stores_of
from bkctl.source.plan.tidb_safe_point import check_stored_safe_point
from bkctl.source.worker.messages import BackupTask
from bkctl.storage.limit import RateLimit

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.storage.base import Storage

# The number of segments that the ranges share, which bounds the report's size.
_SEGMENTS = 1 << 15
# The report is not encrypted, and each split of a range adds a user key to it.
_MIN_ENCRYPTED_PIECE_SIZE = 64 << 20
_MIN_RENEWED_PIECE_SIZE = 256 << 10


def run_plan(
    job: Job,
    read: ReadPlan,
    claimed: Claimed,
    context: RunContext,
    specify: Callable[[BackupTask], BackupTask] = lambda task: task,
) -> RunResult:
    """Back up the planned key ranges that remain, and return the files written and the failures.

    The worker processes are asked to exit afterwards.

    - `read`: the key ranges to back up, and the store snapshots to read them from.
    - `claimed`: the backup directory, with the checkpoints of ranges that an interrupted
      attempt already finished. Those ranges are skipped.
    - `specify`: a hook that can modify the workers' settings before they are sent.
    """
    request, scope = job.request, job.scope
    with staging_folder(job.storage, job.staging_name, request.source.work_dir) as staging:
        task = specify(_build_task(job, read, staging))
        left = subtract_spans(read.ranges, claimed.spans(scope.has_plain_keys))
        read = _with_file_sections(read, job, context)
        ranges = _balance_ranges(left, read, job, context)
        count = max(1, len(ranges), len(read.plan.ranges))
        task = replace(task, most_segments=max(1, _SEGMENTS // count))
        lost = [keys_span(each.keys, scope.has_plain_keys) for each in read.lost]
        if lost:
            task = replace(task, hidden=hide(lost, scope, job.stores))
        result, task = _run_first(job, task, ranges, context, read)
        retry = _RangeRetry(job, task, context, read.doubtful, minority_keys(read))
        renewed = partial(_continue_after_release, retry=retry)
        result = renewed(result)
        again = partial(_run, job, task, context=context)
        result = retry_on_other_replicas(result, read.current, again)
        # The report could not list a Region whose quorum is lost only in a retry.
        with_quorum = replace(job, request=replace(request, allow_minority=False))
        result = retry_without_corrupt_stores(
            result, job.stores, replace(retry, job=with_quorum), context
        )
        elsewhere = partial(
            retry_on_other_hosts, again=retry, context=context, attempts=len(job.stores.sources)
        )
        # A host can also be lost while locked ranges are retried.
        result = _retry_locked_ranges(
            renewed(elsewhere(result)),
            job,
            lambda locked, stores: renewed(elsewhere(retry(locked, stores))),
            context,
        )
        if not read.current and can_repair(request, context.executor):
            repairing = replace(job, request=replace(request, repairs=True))
            repair = replace(retry, job=repairing)
            result = retry_corrupt_ranges(result, repair)
            result = _continue_after_release(result, repair)
            result = (
                _retry_locked_ranges(result, job, repair, context) if result.repairs else result
            )
        if job.may_omit:
            result, task = _omit_undecided_keys(result, job, task, read, context)
            again = partial(_run, job, task, context=context)
            result = retry_without_corrupt_keys(result, again, with_locked=request.resolve_locks)
        if not has_unreadable_keys(job, result):  # Otherwise the backup starts again as partial.
            context.executor.dismiss()
    result.failures += read.refused
    return result


def _run_first(
    job: Job, task: BackupTask, ranges: Sequence[BackupRange], context: RunContext, read: ReadPlan
) -> tuple[RunResult, BackupTask]:
    """Read `ranges` once; return the result, and `task` as prepared for resolving their locks."""
    try:
        task = _prepare_lock_resolution(job, task, ranges, job.stores, context, read)
    except ReaderLostError as e:
        # The lost store may hold the primary key of a lock in any range.
        context.notify(f"{e}; the backup opens the stores again and reads all ranges from them")
        NeededFiles(job.stores.sources, task, ()).update()
        planned = sorted((member for each in ranges for member in members_of(each)), key=span_of)
        return _RangeRetry(job, task, context, read.doubtful, minority_keys(read))(planned), task
    except LowSpaceError as e:
        NeededFiles(job.stores.sources, task, ()).update()
        return released_before(ranges, e), task
    return _run(job, task, ranges, context, _make_size_estimator(read)), task


def _continue_after_release(result: RunResult, retry: _RangeRetry) -> RunResult:
    """Retry the ranges whose files were released to free space, and return `result` updated."""
    job = retry.job
    if job.is_part:
        return result  # the caller retries the entire per-store backup
    renewals = Renewals(retry.context.notify, has_plain_keys=job.scope.has_plain_keys)

    def again(ranges: list[BackupRange], fineness: int) -> RunResult:
        stores = frozenset(number for each in ranges for number in stores_of(job.stores, each))
        return replace(retry, job=replace(job, fineness=fineness))(ranges, stores)

    return continue_after_release(result, again, renewals)


def _omit_undecided_keys(
    result: RunResult, job: Job, task: BackupTask, read: ReadPlan, context: RunContext
) -> tuple[RunResult, BackupTask]:
    """Retry the locked ranges without the keys whose locks cannot be resolved; those are lost.

    Return the updated result, and the workers' settings that hide these keys.
    """
    locked = [each.backup_range for each in result.failures if each.kind == LOCKED]
    if not (locked and job.request.resolve_locks) or result.cancelled:
        return result, task
    known = KeySet.of(each.keys for each in read.lost)
    try:
        found = undecided_keys(locked, task, context.is_cancelled)
    except LowSpaceError as e:  # The backup has its name, so it cannot start over.
        raise ShortageError(f"{e}; continue with --resume") from None
    lost = [each for each in found if not known.has(each.keys)]
    hidden = known | KeySet.of(each.keys for each in lost)
    spans = [keys_span(keys, job.scope.has_plain_keys) for keys in hidden.ranges]
    # A checkpoint cannot list the omitted keys, so a resumed run has to find them again.
    task = replace(
        task, hidden=hide(spans, job.scope, job.stores, "undecided"), writes_checkpoints=False
    )
    others = [each for each in result.failures if each.kind != LOCKED]
    again = _run(job, task, sorted(locked, key=span_of), context)
    return joined(replace(result, lost=[*result.lost, *lost]), again, others), task


def _retry_locked_ranges(
    result: RunResult,
    job: Job,
    again: Callable[[list[BackupRange], frozenset[int]], RunResult],
    context: RunContext,
) -> RunResult:
    """Retry the key ranges that failed on transaction locks, and return `result` updated."""
    if job.is_part:
        return result  # the caller retries the entire per-store backup
    return retry_locked_ranges(result, job.request, job.stores, job.scope.end_ts, again, context)


@contextlib.contextmanager
def staging_folder(storage: Storage, name: str, work_dir: Path | None) -> Iterator[Path]:
    """Yield the directory in which SST files are written before they are saved; remove it on exit.

    This is the storage's own staging directory if it has one, otherwise a private temporary
    directory.
    """
    given = storage.staging_dir(name)
    if given is None:
        with PrivateFolder("bkctl-staging-", work_dir) as folder:
            yield folder
        return
    try:
        yield given
    finally:
        remove_folder(given)


def _build_task(job: Job, read: ReadPlan, staging: Path) -> BackupTask:
    request, scope, stores = job.request, job.scope, job.stores
    storage = request.storage
    if request.rate_limit is not None:
        limit = RateLimit(request.rate_limit, stores.first.db_dir.parent / "rate-limit")
        storage = replace(storage, rate_limit=limit)
    return BackupTask(
        views=tuple(each.view for each in read.reads),
        start_ts=scope.start_ts,
        end_ts=scope.end_ts,
        is_raw=scope.is_raw,
        family=scope.family,
        compression=request.compression,
        sst_max_size=request.sst_max_size,
        storage=storage,
        name=job.name,
        staging=staging,
        decides_locks=request.resolve_locks,
        cipher=request.cipher,
        api_version=stores.ident.api_version,
        staging_cipher=_staging_cipher(job),
        records=job.records,
        by_table=read.has_schemas,
        base=job.base.chain if any(brange.is_compared for brange in read.plan.ranges) else (),
        has_free_core=request.jobs < cores(),
        bypassed=_bypassed(job),
    )


def _bypassed(job: Job) -> tuple[int, ...]:
    """Return the start_ts of the transactions that, as the cluster said, can only commit later."""
    cluster = job.request.cluster
    return () if cluster is None else tuple(sorted(cluster.bypassed_at(job.scope.end_ts)))


def _prepare_lock_resolution(
    job: Job,
    task: BackupTask,
    ranges: Sequence[BackupRange],
    stores: Stores,
    context: RunContext,
    read: ReadPlan,
) -> BackupTask:
    """Return the workers' settings (`task`), prepared for resolving transaction locks in `ranges`.

    The settings are unchanged if lock resolution is disabled. For an offline cluster, workers are
    told which store to consult for each transaction's primary key.

    No outcome is inferred at a key that the plan `read` lists as lost or uncertain, because its
    commit record may be missing.
    """
    if not job.request.resolve_locks or job.scope.is_raw:
        return task
    home = job.home
    if home is None and stores.is_final:
        home = stores.regions
    cluster = job.request.cluster
    if home is not None and cluster is not None and not cluster.is_stopped():
        home = None  # The stores may be copies, or the only ones that are stopped.
    routes = None if home is None else _routes(home, job.request.allow_minority)
    if routes is not None and (read.doubtful or any(read.moved)):
        moved = KeySet.of(keys for each in read.moved for keys in each.ranges)
        certain = _within(routes, ALL_KEYS - read.doubtful, job)
        routes = _within(certain, ALL_KEYS - moved, job)
        for view, keys in enumerate(read.moved):
            routes += (replace(each, view=view) for each in _within(certain, keys, job))
    return context.executor.route_locks(task, ranges, stores, routes)


def _within(ranges: Iterable[BackupRange], keys: KeySet, job: Job) -> list[BackupRange]:
    """Return the parts of the key ranges that hold the raw user keys `keys`."""
    return list(limited_to(Plan(tuple(ranges), (), ()), keys, job.scope.has_plain_keys).ranges)


def _routes(chosen: ClusterRegions, allow_minority: bool) -> list[BackupRange]:
    """Return each Region's key range, labeled with the store to consult for transaction status
    there.

    That is the store whose replica was selected for backup. Regions outside the backup's key range
    are included, because a transaction's primary key can be anywhere. Regions without a Raft quorum
    may lack commits, so they are included only with `allow_minority`.
    """
    excluded = {*chosen.refused, *(() if allow_minority else chosen.minority)}
    numbers = chosen.numbers
    return [
        BackupRange(region, region.start_key, region.end_key, is_raw=False, view=numbers[region.id])
        for region in chosen.region_map.regions
        if region.id in numbers and region.id not in excluded
    ]


def _staging_cipher(job: Job) -> Cipher | None:
    """Return a random cipher that keeps an encrypted store's data out of plaintext temporary files.

    Return None if none is needed: no store is encrypted, the backup files are encrypted anyway, or
    the temporary files are written inside the backup storage itself.
    """
    request = job.request
    is_encrypted = any(source.is_encrypted for source in job.stores.sources)
    if not is_encrypted or request.cipher or job.storage.staging_dir(job.staging_name):
        return None
    from bkctl.codec.cipher import random_cipher

    return random_cipher()


def _run(
    job: Job,
    task: BackupTask,
    ranges: Sequence[BackupRange],
    context: RunContext,
    size_of: Callable[[BackupRange], int] | None = None,
) -> RunResult:
    # The ranges of a batch share a scan, which reads ahead before the first one is finished.
    batch_size = 1 if job.fineness > 1 else job.request.batch_size
    # In salvage mode, failed ranges are read again from the same snapshots, in any store.
    keeps_all = job.keeps_files or isinstance(job.stores, SalvagedStores)
    needed = NeededFiles(job.stores.sources, task, ranges, keeps_all=keeps_all)
    job.stores.rest()
    jobs = context.executor.staff(len(ranges))
    known = [brange.region.approximate_keys for brange in ranges]
    keys = None if None in known or not known else sum(count or 0 for count in known)
    context.listener.started(sum(len(members_of(brange)) for brange in ranges), keys, jobs)
    try:
        result = BackupRun(
            context.executor,
            task,
            FairShares(ranges, context.executor, None if batch_size else size_of),
            context.listener,
            batch_size=batch_size or DEFAULT_BATCH_SIZE,
            is_cancelled=context.is_cancelled,
            numbers=context.numbers,
            needed=needed,
        ).run()
    finally:
        context.listener.finished()
    needed.update()
    result.held_back_bytes = sum(source.held_back_bytes() for source in job.stores.sources)
    for number, failure in enumerate(result.failures):
        release = needed.release_of(failure.backup_range.view)
        if failure.kind == LowSpaceError.kind and release and not release.is_renewable:
            result.failures[number] = replace(failure, kind="storage")
    return result


def _make_size_estimator(read: ReadPlan) -> Callable[[BackupRange], int]:
    """Return a function that estimates the size of a range, in bytes, in the
    store it is read from.
    """
    sizes = [Sizes(each.files, each.blobs) for each in read.reads]
    return lambda brange: sizes[brange.view].of(brange)


class _RangeRetry(Struct, frozen=True):
    """A callable that backs up failed key ranges again from a new store snapshot.

    `doubtful` are the keys that the backup already reports as lost or uncertain, and `minority`
    those that it reports as read without a quorum.
    """

    job: Job
    task: BackupTask
    context: RunContext
    doubtful: KeySet
    minority: KeySet

    def __call__(
        self, ranges: list[BackupRange], stores: frozenset[int] = frozenset()
    ) -> RunResult:
        """Back up `ranges`. `stores` are the indexes of the stores that may be enough for them."""
        try:
            return despite_lost_readers(partial(self._attempt, ranges, stores), self.context.notify)
        except LowSpaceError as e:  # while the new snapshots were being opened
            return released_before(ranges, e)

    def _attempt(self, ranges: list[BackupRange], stores: frozenset[int]) -> RunResult:
        job, cancelled, executor = self.job, self.context.is_cancelled, self.context.executor
        reopen = partial(
            open_for_retry, job.request, job.stores, stores, ranges, executor, cancelled
        )
        with RenewableStores(reopen) as opened:
            try:
                check_stored_safe_point(job.request, job.scope, opened.stores)
            except UsageError as e:
                # The GC safe point passed the backup timestamp during the wait for locks.
                return RunResult(failures=[RangeFailure(each, "other", str(e)) for each in ranges])
            found = plan_and_check(
                opened, build_plan_input(job.request, job.scope, job.store_id, cancelled)
            )
            if job.fineness:
                require_gc_held(job, opened.stores)
            # Only the first snapshots were checked for changes that timestamps do not show.
            base = (
                replace(job.base, eligible_keys=NO_KEYS)
                if job.base.name and not job.scope.has_plain_keys
                else job.base
            )
            store_id = job.store_id or opened.stores.ident.store_id
            job = replace(job, stores=opened.stores, store_id=store_id, reads_all=True, base=base)
            read = plan_reads(job, found, executor.find_changes)
            read = refuse_lost_quorums(read, self.minority)
            usable = read.ranges
            if job.request.source.salvages:  # Newly found damage would be missing from the report.
                known = ALL_KEYS - (read.doubtful - self.doubtful)
                usable = _within(usable, known, job)
            read = replace(read, doubtful=read.doubtful | self.doubtful)
            split = [(brange, pieces_of(brange, usable)) for brange in ranges]
            views = tuple(each.view for each in read.reads)
            parts = [part for _, own in split for part in own]
            task = replace(self.task, views=views, routes=None, bypassed=_bypassed(job))
            if any(part.is_compared for part in parts):
                task = replace(task, base=job.base.chain)
            if job.fineness:
                parts = _balance_ranges(
                    parts, _with_file_sections(read, job, self.context), job, self.context
                )
            task = _prepare_lock_resolution(job, task, parts, opened.stores, self.context, read)
            again = partial(_run, job, task, context=self.context)
            result = again(parts, size_of=_make_size_estimator(read) if job.fineness else None)
            result = retry_on_other_replicas(result, read.current, again)
            result.repairs += read.repairs
            result.failures = renumbered(result.failures, opened.stores, self.job.stores)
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
                as_of=brange.as_of,
            )
        )
        next_key = piece_end
    return parts if parts and span_of(parts[-1])[1] == end else []


def _with_file_sections(read: ReadPlan, job: Job, context: RunContext) -> ReadPlan:
    """Return the plan with the large SST files of local stores divided, for size estimates."""
    if (job.base.contents or job.base.sums) and job.fineness <= 1:
        return read  # The ranges keep the bounds of the base backup's digests.
    if job.request.cipher is not None:
        return read  # The report would reveal keys from inside the files.
    reads = list(read.reads)
    for view, each in enumerate(reads):
        if not each.view.place:
            files = subdivided(each.files, each.view.db_dir, *_division(job, view, context))
            reads[view] = replace(each, files=files)
    return replace(read, reads=tuple(reads))


def _division(job: Job, view: int, context: RunContext) -> tuple[int, int]:
    """Return the number of workers for which to split a store's ranges, and the least piece size.

    A running store's ranges are split for one worker too, because only a finished range releases
    its files and survives a new snapshot.
    """
    jobs, piece_size = context.executor.jobs_in(view), job.request.piece_size
    if job.request.cipher is not None:
        piece_size = max(piece_size, _MIN_ENCRYPTED_PIECE_SIZE)
    if not job.stores.sources[view].is_live:
        return jobs, piece_size
    fineness = max(1, job.fineness)
    return max(2, jobs) * fineness, min(
        piece_size, max(_MIN_RENEWED_PIECE_SIZE, piece_size // fineness)
    )


def _balance_ranges(
    ranges: Iterable[BackupRange], read: ReadPlan, job: Job, context: RunContext
) -> list[BackupRange]:
    """Resize the key ranges so that the workers get similar amounts of data.

    Large ranges are split, and small adjacent ones are joined. The new ranges are returned grouped
    by store.
    """
    found: list[BackupRange] = []
    # A range with a digest is not split, and may be too large to finish on one snapshot.
    keeps_digests = job.fineness <= 1
    for view, own in enumerate(group_by_store(ranges, len(read.reads))):
        if job.base.contents and keeps_digests:
            own = list(cut_by_contents(own, job.base.contents))
        elif job.base.sums and keeps_digests:
            own = cut_by_sums(own, job.base.sums)
        reads, (jobs, piece_size) = read.reads[view], _division(job, view, context)
        parts = balance(own, reads.files, jobs, piece_size, reads.blobs)
        if job.request.batch_size is None and job.fineness <= 1:
            parts = join(parts, Sizes(reads.files, reads.blobs), jobs)
        found += parts
    return found
