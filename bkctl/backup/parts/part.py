"""Back up one store's share of a backup that several machines take together (`--part`).

1. snapshot  the store
2. join      the backup, whose name and settings all per-store backups share
3. select    replicas, using the other stores' states (`bkctl.backup.parts.replica_selection`)
4. run       the ranges whose selected replica is here, except those already checkpointed
5. report    the work that remains for other stores

This does not finalize the backup; `bkctl.backup.parts.seal` does.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

from msgspec import Struct, structs

from bkctl.backup.dispatch.dispatcher import RunResult
from bkctl.backup.dispatch.local_executor import backup_workers
from bkctl.backup.dispatch.lock_retry import LOCKED, Timeout, pause_for
from bkctl.backup.dispatch.range_failure import RangeFailure
from bkctl.backup.dispatch.resolve_locks import Ask, AskCluster, OnlineCluster, end_locks
from bkctl.backup.finalize.br_schemas import is_for_tables
from bkctl.backup.finalize.resume import filter_valid_checkpoints
from bkctl.backup.model.context import Claimed, Job, ReadPlan, RunContext
from bkctl.backup.model.key_coverage import Cover, compute_coverage, since_base
from bkctl.backup.model.range_progress import find_containing_range, finished_span, subtract_spans
from bkctl.backup.model.request import BackupRequest
from bkctl.backup.model.scope import Scope
from bkctl.backup.parts.parts_dir import PartsFolder, records_of
from bkctl.backup.parts.quorum import Quorum
from bkctl.backup.parts.register import Joining
from bkctl.backup.parts.replica_selection import Waiting
from bkctl.backup.parts.state import PartState
from bkctl.backup.phases import run_plan
from bkctl.backup.pipeline import summarize_run
from bkctl.backup.plan.build_plan import Regions, plan_regions, plan_store_reads
from bkctl.backup.plan.open_stores import open_request
from bkctl.backup.plan.replica_checks import chosen_notes
from bkctl.backup.plan.tidb_safe_point import check_stored_safe_point
from bkctl.codec.tso import format_ts, physical_ms
from bkctl.errors import CancelledError, UsageError
from bkctl.process.events import Listener
from bkctl.process.folders import refuse_work_dir_in
from bkctl.regions.plan import BackupRange, Plan
from bkctl.repository.backup_dir.checkpoint import FinishedRange
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.key_set import CoveredKeys, KeySet
from bkctl.storage.base import Storage
from bkctl.storage.counted import counted_storage
from bkctl.store.datadir.raft_log_mode import RaftLogMode

_LOCK_PAUSE = 10.0
_MOST_FREED = 5
_FREED_PAUSE = 2.0


class PartOutcome(Struct, frozen=True):
    """The result of backing up one store as its share of a multi-machine backup (`--part`).

    - `left`: messages for the user about the work that other stores must still do.
    - `is_elected`: whether the stores have agreed which replica to back up for each Region of this
      store.
    - `is_freed`: whether a retry can succeed, because the cluster has resolved transaction locks
      that made key ranges fail.
    """

    report: Report
    left: tuple[str, ...]
    is_elected: bool
    is_freed: bool = False


def take_store_backup(
    request: BackupRequest,
    listener: Listener,
    is_cancelled: Callable[[], bool] = lambda: False,
    notify: Callable[[str], None] = lambda message: None,
    timeout: Timeout | None = None,
) -> PartOutcome:
    """Back up one store as its share of a multi-machine backup (`--part`), and return the outcome.

    With `timeout`, wait for the other stores to record their Raft states. Key ranges that fail on
    transaction locks are retried from a new store snapshot if `request.wait_locks` is set, or after
    `request.cluster` has resolved the locks. Raise the same errors as `take_backup`.
    """
    check_request(request)
    with request.gc_hold or contextlib.nullcontext():
        return _take_with_retries(request, listener, is_cancelled, notify, timeout)


def _take_with_retries(
    request: BackupRequest,
    listener: Listener,
    is_cancelled: Callable[[], bool],
    notify: Callable[[str], None],
    timeout: Timeout | None,
) -> PartOutcome:
    """Run the per-store backup, and repeat it while ranges fail on locks and the request allows it.

    Each attempt starts from the beginning, because other replicas may be selected by then.
    """
    locks, waiting = request.wait_locks, Waiting(timeout, is_cancelled)
    cluster = request.cluster if request.resolve_locks else None
    deadline = None if locks is None else locks.clock() + locks.seconds
    freed = 0
    while True:
        outcome = _take(request, listener, is_cancelled, notify, waiting, cluster)
        if outcome.is_freed and freed < _MOST_FREED and not is_cancelled():
            # A follower may apply the lock resolution later.
            pause_for(freed * _FREED_PAUSE, locks or Timeout(0), is_cancelled)
            freed += 1
            continue
        is_locked = any(error.kind == LOCKED for error in outcome.report.errors)
        if locks is None or deadline is None or not is_locked or is_cancelled():
            return outcome
        if (left := deadline - locks.clock()) <= 0:
            return outcome
        pause_for(min(left, _LOCK_PAUSE), locks, is_cancelled)
        if is_cancelled():
            raise CancelledError(0)


def check_request(request: BackupRequest) -> None:
    """Raise UsageError if the request has options that `--part` does not support."""
    if request.others:
        raise UsageError(
            "--part backs up a single store; specify one --db, and run the command once for "
            "each store"
        )
    if not request.chooses:
        raise UsageError(
            "--part requires the stores' own region metadata; specify --region-map store"
        )
    if request.tables is not None:
        raise UsageError(
            "--filter cannot be used with --part, which backs up all tables; remove --filter"
        )
    if request.resume:
        raise UsageError("a backup with --part resumes automatically; remove --resume")
    if request.source.raft_log is not RaftLogMode.COMMITTED:
        raise UsageError(
            "--raft-log cannot be used with --part, which decides how much of the Raft log to "
            "apply by comparing the replicas on all stores; remove --raft-log"
        )
    if request.store_id is not None:
        raise UsageError("--part always uses the store's own ID; remove --store-id")
    check_past(request.scope.end_ts, time.time() * 1000)


def check_past(end_ts: int, now_ms: float) -> None:
    """Raise UsageError if the backup's end timestamp is in the future.

    Transactions could then still commit before that timestamp, and the backup would miss them.
    """
    if physical_ms(end_ts) > now_ms:
        raise UsageError(
            f"--end-ts {end_ts} ({format_ts(end_ts)}) is in the future by this machine's clock, "
            "so writes up to that time would be missing; run bkctl backup --part after that time"
        )


def _take(
    request: BackupRequest,
    listener: Listener,
    is_cancelled: Callable[[], bool],
    notify: Callable[[str], None],
    waiting: Waiting,
    cluster: OnlineCluster | None = None,
) -> PartOutcome:
    started_at = time.time()
    if request.cipher is not None:
        refuse_work_dir_in(request.storage.path, request.source.work_dir)
    with (
        backup_workers(request.jobs) as workers,
        _opened(request, listener) as storage,
        contextlib.ExitStack() as held,
    ):
        joining = Joining(request, storage, started_at, waiting, notify, held)
        executor = workers.electing(joining)
        with open_request(request, executor, is_cancelled, notify) as stores:
            part = joining.joined(stores.ident.api_version)
            store_id, parts_folder = part.state.store_id, part.folder
            quorum = part.quorum
            job = Job(
                request,
                part.scope,
                stores,
                store_id,
                storage,
                parts_folder.name,
                part.base,
                started_at,
                records=records_of(store_id),
                home=quorum.local_lookup_regions(store_id) if quorum.is_dead else None,
            )
            read = _plan(job, part.quorum, part.state)
            claimed = Claimed(
                parts_folder.backup_dir,
                _keep_valid_checkpoints(parts_folder, job, read, quorum, part.state),
            )
            _record_unchanged(parts_folder, job, read.plan)
            if any(subtract_spans(read.ranges, claimed.spans(job.scope.has_plain_keys))):
                check_stored_safe_point(request, job.scope, stores)
            result = run_plan(
                job, read, claimed, RunContext(executor, listener, is_cancelled, notify)
            )
            freed = []
            if cluster is not None:
                ask = AskCluster(
                    cluster,
                    stores.ident.cluster_id,
                    stores.ident.api_version,
                    job.scope.end_ts,
                    notify=notify,
                    is_cancelled=is_cancelled,
                )
                freed = _end_locks(result, ask)
            report = summarize_run(job, read, claimed, result)
        parts_folder.write_report(store_id, report)
    left = tuple(_describe_remaining_work(part.quorum, part.state))
    return PartOutcome(report, left, part.quorum.is_elected_for(store_id), bool(freed))


def _end_locks(result: RunResult, ask: Ask) -> list[RangeFailure]:
    """Have the cluster resolve the locks of failed ranges, and return the failures to retry."""
    locked = [failure for failure in result.failures if failure.kind == LOCKED]
    if not locked:
        return []
    stays, free = end_locks(locked, ask)
    result.failures = [each for each in result.failures if each.kind != LOCKED] + stays + free
    return free


@contextlib.contextmanager
def _opened(request: BackupRequest, listener: Listener) -> Iterator[Storage]:
    with counted_storage(request.storage, listener.storage_used) as storage:
        if storage.discards:
            raise UsageError(
                f"{storage.url}: this storage discards all data, so --part cannot use it to "
                "coordinate the stores; specify another --storage"
            )
        yield storage


def _plan(job: Job, quorum: Quorum, state: PartState) -> ReadPlan:
    """Plan this store's share of a multi-machine backup, and return the key ranges to read.

    The share consists of the Regions whose replica on this store was selected to be backed up.
    """
    request, scope = job.request, job.scope
    chosen = quorum.regions
    regions = Regions(chosen.region_map, chosen.skipped, chosen)
    cluster_plan = plan_regions(
        regions, (scope.start_key, scope.end_key), None, is_raw=scope.has_plain_keys
    )
    number = quorum.number_of(state.store_id)
    # Inferred transaction outcomes remain valid only while the same replicas are selected.
    mark = (quorum.mark,) if request.resolve_locks and quorum.is_dead else ()
    own = Plan(
        tuple(
            structs.replace(brange, view=0, as_of=(*state.as_of(brange.region.id), *mark))
            for brange in cluster_plan.ranges
            if chosen.numbers.get(brange.region.id) == number
            and brange.region.id not in chosen.refused
        ),
        (),
        (),
    )
    replicas = chosen_notes(own, quorum.choices, quorum.states)
    planned = {brange.region.id for brange in own.ranges}
    minority = tuple(each for each in chosen.minority if each in planned)
    if scope.kind == "incr":
        own = since_base(own, job.base.covered_keys, job.base.unchecked, scope.has_plain_keys)
    own, reads = plan_store_reads(own, job)
    cover = _own_cover(own, scope)
    # The TiDB meta keys may be backed up by another store.
    asked = (CoveredKeys(scope.window, 0),)
    api_version = scope.api_version
    is_plain = request.schemas is not False and request.cipher is None
    has_schemas = is_plain and is_for_tables(scope.kind, api_version, asked)
    return ReadPlan(
        own, reads, cover, replicas=replicas, minority=minority, has_schemas=has_schemas
    )


def _own_cover(plan: Plan, scope: Scope) -> Cover:
    # Report no gaps, because other stores may cover the remaining keys.
    covered = compute_coverage(
        plan, KeySet((scope.window,)), scope.start_ts, scope.has_plain_keys
    ).covered
    return Cover(covered, ())


def _keep_valid_checkpoints(
    parts_folder: PartsFolder, job: Job, read: ReadPlan, quorum: Quorum, state: PartState
) -> list[FinishedRange]:
    """Return the checkpoints of this store that a repeated `--part` backup can reuse.

    A checkpoint is reusable if its SST files are valid and its Region replica is still in the same
    Raft state. The store's other checkpoints and SST files are deleted.
    """
    records: list[FinishedRange] = []
    end = b""
    for record in parts_folder.records(job.store_id):
        span = finished_span(record, job.scope.has_plain_keys)
        planned = find_containing_range(span, read.plan.ranges)
        if planned is None or span[0] < end:
            continue
        if quorum.accepts(record, state, planned.region.id):
            records.append(record)
            end = span[1]
    kept = filter_valid_checkpoints(parts_folder.backup_dir, records)
    parts_folder.keep(job.store_id, kept)
    return kept


def _record_unchanged(parts_folder: PartsFolder, job: Job, plan: Plan) -> None:
    parts_folder.write_unchanged(job.store_id, map(_unchanged, plan.unchanged))


def _unchanged(brange: BackupRange) -> FinishedRange:
    region = brange.region
    keys = brange.raw_start_key, brange.raw_end_key
    return FinishedRange(region.id, region.epoch.version, *keys, (), (), brange.as_of)


def _describe_remaining_work(quorum: Quorum, state: PartState) -> Iterator[str]:
    """Yield messages about what other stores must do before a `--part` backup can be finalized."""
    chosen, own = quorum.regions, quorum.number_of(state.store_id)
    elsewhere: dict[int, int] = {}
    for region in chosen.region_map.regions:
        number = chosen.numbers.get(region.id, own)
        if number != own and region.id not in chosen.refused:
            elsewhere[number] = elsewhere.get(number, 0) + 1
    for number, count in sorted(elsewhere.items()):
        noun = "region" if count == 1 else "regions"
        yield (
            f"store {quorum.states[number].store_id} has the selected replica of {count:,} {noun}"
        )
    for store_id in quorum.behind:
        yield (
            f"store {store_id} must run bkctl backup --part again: more of its Raft log is now "
            "known to be committed"
        )
    missing = quorum.missing()
    if missing and chosen.refused:
        stores = ", ".join(map(str, missing))
        count = len(chosen.refused)
        noun = "region is" if count == 1 else "regions are"
        yield (
            f"{count:,} {noun} waiting for replica selection: fewer than a majority of voters "
            f"have recorded their states; --part has not run for store {stores}"
        )
