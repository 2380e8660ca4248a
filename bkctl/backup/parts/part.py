"""Back up one store's share of a backup that several machines take together (`--part`).

1. snapshot  the store
2. join      the backup, whose name and settings all per-store backups share
3. select    replicas, using the other stores' states (`bkctl.backup.parts.replica_selection`)
4. run       the ranges whose selected replica is here, except those that any store has finished
5. report    the work that remains for other stores

This does not publish the backup; `bkctl.backup.parts.seal` does.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

from msgspec import Struct, structs

from bkctl.backup.parts.finished_ranges import StoreCheckpoint, as_final, read_finished
from bkctl.backup.parts.gc_age import describe_unknown_safe_point, may_be_collected
from bkctl.backup.parts.incremental_notes import describe_incremental
from bkctl.backup.parts.parts_dir import PartsFolder, records_of
from bkctl.backup.parts.quorum import Quorum
from bkctl.backup.parts.register import Joined, Joining, noting_gc, was_taken_in_time
from bkctl.backup.parts.replica_selection import Waiting
from bkctl.backup.parts.state import AsOf, PartState
from bkctl.backup.parts.table_keys import record_table_keys
from bkctl.backup.pipeline import run_plan
from bkctl.backup.publish.br_schemas import is_for_tables
from bkctl.backup.publish.keyspaces import read_keyspaces
from bkctl.backup.publish.run_summary import summarize_run
from bkctl.backup.request import BackupRequest
from bkctl.backup.state import BackupSetup, Claimed
from bkctl.codec.tso import IN_FLIGHT, compose, format_ts, physical_ms
from bkctl.errors import CancelledError, LowSpaceError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.scan.lock_watch import LockNews, LockQuery
from bkctl.process.events import Listener
from bkctl.process.folders import refuse_work_dir_in
from bkctl.regions.plan import BackupRange, Plan
from bkctl.regions.spans import span_of, subtract_spans
from bkctl.repository.backup_dir.checkpoint import FinishedRange
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.covered_keys import CoveredKeys
from bkctl.source.gc_check import (
    check_has_history,
    check_restore_finished,
    check_snapshot_safe_point,
)
from bkctl.source.locks import AskCluster, Timeout, end_locks
from bkctl.source.model.context import ReadPlan, RunContext
from bkctl.source.model.scope import Scope
from bkctl.source.outcome import later_commit_notes
from bkctl.source.planning_steps import (
    CheckedPlan,
    Cover,
    Regions,
    chosen_notes,
    has_table_keys,
    limited_to,
    plan_regions,
    require_right_mode,
)
from bkctl.source.recovery_point import running_quorums, settled_regions, with_recovery_points
from bkctl.source.results import LOCKED, RangeFailure, RunResult
from bkctl.source.retry_steps import (
    RetryGate,
    cluster_asker,
    open_gate,
    require_gc_held,
    retry_locked,
)
from bkctl.source.stores import Attempts, StoreSource
from bkctl.source.workers import Executor, LocalExecutor, backup_workers
from bkctl.storage.base import Storage
from bkctl.storage.counted import counted_storage
from bkctl.storage.url import open_storage
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.tablecodec import META_KEYS
from bkctl.verdict.notice import Notify


class PartOutcome(Struct, frozen=True):
    """The result of backing up one store as its share of a multi-machine backup (`--part`).

    - `left`: messages for the user about the work that other stores must still do.
    - `is_elected`: whether the stores have agreed which replica to back up for each Region of this
      store.
    """

    report: Report
    left: tuple[str, ...]
    is_elected: bool


class Attempt(Struct, frozen=True):
    """The settings for one attempt to back up a store's share of a `--part` backup.

    - `timeout`: how long to wait for the other stores to record their Raft states, if at all.
    - `in_round`: whether the stores publish the backup themselves, and take over each other's
      unfinished key ranges.
    - `takes_over`: whether the store backs up every unfinished range that it can.
    - `only`: the keys to which a retry is limited, so that it does not repeat other stores' work.
    """

    timeout: Timeout | None
    in_round: bool = False
    takes_over: bool = False
    only: KeySet | None = None


def take_store_backup(
    request: BackupRequest,
    listener: Listener,
    is_cancelled: Callable[[], bool] = lambda: False,
    notify: Notify = lambda message: None,
    timeout: Timeout | None = None,
) -> PartOutcome:
    """Back up one store as its share of a multi-machine backup (`--part`), and return the outcome.

    With `timeout`, wait for the other stores to record their Raft states. Key ranges that fail on
    transaction locks are retried from a new store snapshot if `request.wait_locks` is set, or after
    `request.cluster` has resolved the locks. Raise the same errors as `take_backup`.
    """
    check_request(request)
    return take_share(request, listener, is_cancelled, notify, Attempt(timeout))


def take_share(
    request: BackupRequest,
    listener: Listener,
    is_cancelled: Callable[[], bool],
    notify: Notify,
    attempt: Attempt,
) -> PartOutcome:
    """Run the per-store backup, and repeat it while ranges fail on locks and the request allows it.

    Each attempt starts from the beginning, because other replicas may be selected by then.
    """
    with contextlib.closing(_ShareRun(request, listener, is_cancelled, notify, attempt)) as share:
        return share.run()


def check_request(request: BackupRequest, *, in_round: bool = False) -> None:
    """Raise UsageError if the request has options that `--part` does not support."""
    if request.others:
        raise UsageError(
            "--part backs up a single store; specify one --db, and run the command once for "
            "each store"
        )
    if not request.selects_replicas:
        raise UsageError(
            "--part requires the stores' own region metadata; specify --region-map store"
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
    if not in_round:  # a round waits for its end timestamp, which may come from PD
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


class _ShareRun:
    """Backs up one store's share of a `--part` backup, and retries ranges that failed on locks."""

    def __init__(
        self,
        request: BackupRequest,
        listener: Listener,
        is_cancelled: Callable[[], bool],
        notify: Notify,
        attempt: Attempt,
    ) -> None:
        self._request, self._listener, self._attempt = request, listener, attempt
        self._is_cancelled, self._notify = is_cancelled, notify
        self._waiting = Waiting(attempt.timeout, is_cancelled)
        self._locked: list[RangeFailure] = []
        self._ask: AskCluster | None = None
        self._gate: RetryGate | None = None
        self._others: _OtherStores | None = None

    def run(self) -> PartOutcome:
        """Back up the store's share with any retries, and return the last attempt's outcome.

        Raise CancelledError if a wait is interrupted.
        """
        outcome = self._take_with_renewals()

        def again(ranges: list[BackupRange]) -> RunResult:
            nonlocal outcome
            outcome = self._take_with_renewals()
            return RunResult(failures=list(self._locked), cancelled=is_over())

        def is_over() -> bool:
            # An attempt can also finish the ranges that were not due for a retry.
            return self._is_cancelled() or not self._locked

        if self._gate is None or is_over():
            return outcome
        retry_locked(self._locked, again, self._gate, self._ask, self._request.wait_locks, is_over)
        if self._locked and self._is_cancelled() and outcome.report.status != "cancelled":
            raise CancelledError(0)
        return outcome

    def close(self) -> None:
        """Stop watching the locks."""
        if self._gate is not None:
            self._gate.close()

    def _take_with_renewals(self) -> PartOutcome:
        """Back up the store's share, and start again from a new snapshot if disk space runs low."""
        request, most_done = self._request, (0, 0)
        if request.cipher is not None:
            refuse_work_dir_in(request.storage.path, request.source.work_dir)
        with backup_workers(request.jobs) as workers:
            attempts = Attempts(self._context(workers))
            while True:
                with attempts.retrying():
                    outcome = self._take(workers, attempts.split_factor)
                    report = outcome.report
                    if self._attempt.in_round:
                        failed = KeySet.of(KeyRange(e.start_key, e.end_key) for e in report.errors)
                        self._attempt = structs.replace(self._attempt, only=failed, takes_over=True)
                        self._waiting = Waiting(None)
                    released = [each for each in report.errors if each.kind == LowSpaceError.kind]
                    if not released or self._is_cancelled():
                        return outcome
                    if (done := (report.total_bytes, report.ranges.done)) > most_done:
                        most_done = done
                        attempts.note_progress()
                    raise LowSpaceError(released[0].message)

    def _context(self, executor: Executor) -> RunContext:
        return RunContext(executor, self._listener, self._is_cancelled, self._notify)

    def _take(self, workers: LocalExecutor, split_factor: int) -> PartOutcome:
        request, attempt, waiting = self._request, self._attempt, self._waiting
        started_at = time.time()
        with open_shared(request, self._listener) as storage, contextlib.ExitStack() as held:
            joining = Joining(request, storage, started_at, waiting, self._notify, held)
            context = self._context(workers.electing(joining))
            with contextlib.closing(StoreSource(request, context, is_renewed=False)) as source:
                stores = source.stores
                part = joining.joined(stores.ident.api_version)
                store_id, parts_folder = part.state.store_id, part.folder
                others = parts_folder.signature(store_id)
                if attempt.takes_over:
                    part = structs.replace(
                        part, quorum=structs.replace(part.quorum, preferred=store_id)
                    )
                # With API V2, a cluster's transactional data can be on its other stores.
                if stores.ident.api_version != API_V2:
                    require_right_mode(stores.sources, part.scope)
                quorum = part.quorum
                setup = BackupSetup(
                    request=request,
                    scope=part.scope,
                    stores=stores,
                    store_id=store_id,
                    storage=storage,
                    name=parts_folder.name,
                    base=part.base,
                    gc_safe_point=stores.pd_safe_point or request.gc_safe_point,
                    start_time=started_at,
                    is_part=True,
                    has_schemas=_has_schemas(request, part.scope),
                    records=records_of(store_id),
                    split_factor=split_factor,
                    lock_lookup_regions=quorum.local_lookup_regions(store_id)
                    if quorum.is_dead
                    else None,
                    running_quorums=running_quorums(
                        quorum.choices, {state.store_id for state in quorum.states if state.is_live}
                    ),
                )
                keys = (
                    None if request.tables is None else parts_folder.read_table_keys() or META_KEYS
                )
                read, claimed, result = _run(source, setup, part, keys, attempt)
                is_elected = quorum.is_elected_for(store_id)
                may_go_on = is_elected or attempt.takes_over
                if keys is META_KEYS and may_go_on and not (result.failures or result.cancelled):
                    keys = _wait_for_table_keys(setup, part, waiting)
                    if keys is not None:
                        whole = structs.replace(attempt, only=None)
                        read, claimed, result = _run(source, setup, part, keys, whole)
                self._note_locks(result, setup, context.executor, others)
                report = summarize_run(setup, read, claimed, result)
                for warning in later_commit_notes(setup, result):
                    self._notify(warning)
                if not result.cancelled:
                    report = structs.replace(report, keyspaces=read_keyspaces(setup, self._notify))
            if report.repairs or any(each.is_damage for each in result.failures):
                parts_folder.note_damage()
            parts_folder.write_report(store_id, report)
        left = tuple(_describe_remaining_work(part.quorum, part.state))
        if request.tables is not None and (keys is None or keys is META_KEYS):
            left += (
                "the tables that --filter selects are unknown until TiDB's schemas are backed up",
            )
            is_elected = False
        return PartOutcome(report, left, is_elected)

    def _note_locks(
        self, result: RunResult, setup: BackupSetup, executor: Executor, others: object
    ) -> None:
        """Start to watch the transaction locks on which key ranges of `result` have failed.

        If the cluster can be asked to resolve the locks, its answers are added to those failures.
        `others` is a fingerprint of the other stores' state files when replicas were selected, from
        which later changes are detected.
        """
        self._locked = [each for each in result.failures if each.kind == LOCKED]
        if not self._locked:
            return
        if self._others is None:
            request, ident, end_ts = setup.request, setup.stores.ident, setup.scope.end_ts
            self._ask = cluster_asker(request, ident, end_ts, self._notify, self._is_cancelled)
            self._others = _OtherStores(setup)
            watches = executor.watch_locks(setup.stores.first), self._others
            self._gate = open_gate(watches, request, end_ts, self._ask, lambda brange: {0, 1})
        self._others.signature = others
        if self._ask is not None:
            held, freed = end_locks(self._locked, self._ask)
            result.failures = [f for f in result.failures if f.kind != LOCKED] + held + freed


class _OtherStores:
    """Detects when another store of a `--part` backup records a new Raft state.

    Locked key ranges are then worth retrying: other replicas may be selected, and a Raft quorum of
    stopped stores lets the outcome of a transaction be inferred.
    """

    def __init__(self, setup: BackupSetup) -> None:
        self._folder = PartsFolder(open_storage(setup.request.storage), setup.name)
        self._store_id = setup.store_id
        self.signature: object = None

    def look(self, query: LockQuery) -> LockNews:
        before, self.signature = self.signature, self._folder.signature(self._store_id)
        is_same = before == self.signature
        return LockNews(not is_same, is_complete=is_same, is_running=False)

    def close(self) -> None:
        self._folder.storage.close()


def _run(
    source: StoreSource, setup: BackupSetup, part: Joined, keys: KeySet | None, attempt: Attempt
) -> tuple[ReadPlan, Claimed, RunResult]:
    """Back up the store's unfinished share of `keys`, or of all keys if that is None.

    Return (the store's plan, the backup directory with its reused checkpoints, the scan's result).
    """
    folder, is_plain = part.folder, setup.scope.has_plain_keys
    whole = _plan_cluster(setup, part.quorum, keys)
    own = _own_share(setup, part, whole)
    own_keys = KeySet.of(KeyRange(*span_of(brange)) for brange in own.ranges)
    finished = read_finished(
        folder,
        part.quorum,
        whole.ranges,
        is_plain,
        lambda each: each.store_id == setup.store_id or bool(own_keys.within(KeyRange(*each.span))),
    )
    mine = [each for each in finished if each.store_id == setup.store_id]
    kept = [each.record for each in mine if not each.is_skipped]
    folder.keep(setup.store_id, kept)
    elsewhere = [
        each.span for each in finished if each.store_id != setup.store_id or each.is_skipped
    ]
    own = structs.replace(own, ranges=tuple(subtract_spans(own.ranges, elsewhere)))
    if attempt.only is not None:
        done = KeySet.of(KeyRange(record.start_key, record.end_key) for record in kept)
        own = limited_to(own, attempt.only | done, is_plain)
    read, claimed = _plan_share(source, setup, part.quorum, own), Claimed(folder.backup_dir, kept)
    if read.plan.unchanged or any(subtract_spans(read.ranges, claimed.spans(is_plain))):
        _check_gc(setup, part, source.context.notify)
    skipped = [each.record for each in mine if each.is_skipped]
    folder.write_unchanged(setup.store_id, [*skipped, *map(_unchanged, read.plan.unchanged)])
    setup = structs.replace(setup, keeps_files=keys is META_KEYS)
    return read, claimed, run_plan(setup, read, claimed, source.context)


def _check_gc(setup: BackupSetup, part: Joined, notify: Notify) -> None:
    """Raise UsageError if GC has passed the end timestamp, or if TiDB's GC may have.

    Another application's GC life time is unknown, so an old end timestamp only causes a warning.
    """
    scope = setup.scope
    check_has_history(setup.stores, scope, needs_start=bool(scope.start_ts and not setup.base.name))
    check_restore_finished(setup.request, setup.stores, scope)
    with noting_gc(part.folder):
        is_known = check_snapshot_safe_point(setup, setup.stores)
    if setup.split_factor:
        require_gc_held(setup, setup.stores)
    has_gc = part.state.is_live and not scope.is_raw
    if has_gc and not is_known and may_be_collected(scope.end_ts, setup.start_time):
        message = describe_unknown_safe_point(scope.end_ts)
        if has_table_keys(setup.stores.sources):
            raise UsageError(f"{setup.stores.path}: {message}")
        notify(message)


def _wait_for_table_keys(setup: BackupSetup, part: Joined, waiting: Waiting) -> KeySet | None:
    """Return the keys that `--filter` selects, once the stores have backed up TiDB's schemas.

    Return None if the timer `waiting` expires first.
    """
    ranges = _plan_cluster(setup, part.quorum, META_KEYS).ranges

    def is_meta(checkpoint: StoreCheckpoint) -> bool:
        return bool(
            META_KEYS.within(KeyRange(checkpoint.record.start_key, checkpoint.record.end_key))
        )

    while (keys := part.folder.read_table_keys()) is None:
        finished = read_finished(part.folder, part.quorum, ranges, False, is_meta)
        keys = record_table_keys(setup, part.folder, list(filter(is_meta, finished)))
        if keys is not None or not waiting.pause():
            break
    return keys


@contextlib.contextmanager
def open_shared(request: BackupRequest, listener: Listener) -> Iterator[Storage]:
    """Open the storage through which the stores of a `--part` backup coordinate.

    Raise UsageError if the storage discards all data.
    """
    with counted_storage(request.storage, listener.storage_used) as storage:
        if storage.discards:
            raise UsageError(
                f"{storage.url}: this storage discards all data, so --part cannot use it to "
                "coordinate the stores; specify another --storage"
            )
        yield storage


def _plan_cluster(setup: BackupSetup, quorum: Quorum, keys: KeySet | None) -> Plan:
    """Plan the key ranges of all stores, limited to `keys` unless that is None."""
    scope = setup.scope
    window = scope.start_key, scope.end_key
    plan = plan_regions(_regions(quorum), window, None, is_raw=scope.has_plain_keys)
    return plan if keys is None else limited_to(plan, keys, scope.has_plain_keys)


def _own_share(setup: BackupSetup, part: Joined, whole: Plan) -> Plan:
    """Return the ranges whose selected replica is on this store, each with its Raft state."""
    quorum, state = part.quorum, part.state
    chosen, number = quorum.regions, quorum.number_of(state.store_id)
    # Inferred transaction outcomes remain valid only while the same replicas are selected.
    mark = (quorum.mark,) if setup.request.resolve_locks and quorum.is_dead else ()
    are_states_sound = all(
        each.ident.cluster_id == state.ident.cluster_id
        and was_taken_in_time(each, part.folder, setup.scope.end_ts)
        for each in quorum.states
    )
    nothing = ReadPlan(Plan((), (), ()), (), Cover((), ()))
    settled = settled_regions(setup, nothing)
    unsettled_setup = structs.replace(setup, running_quorums=frozenset())
    (unsettled,) = with_recovery_points(
        (CoveredKeys(setup.scope.window, 0),), unsettled_setup, nothing, 0
    )

    def as_of(region_id: int) -> AsOf:
        if are_states_sound and quorum.is_final_for(region_id):
            if region_id in settled or setup.scope.has_plain_keys:
                return as_final(state.as_of(region_id), setup.scope.end_ts)
            latest = compose(state.pinned_ms) - IN_FLIGHT
            return as_final(state.as_of(region_id), unsettled.through or 0, latest)
        return (*state.as_of(region_id), *mark)

    ranges = tuple(
        structs.replace(brange, store_index=0, as_of=as_of(brange.region.id))
        for brange in whole.ranges
        if chosen.numbers.get(brange.region.id) == number and brange.region.id not in chosen.refused
    )
    return Plan(ranges, (), ())


def _regions(quorum: Quorum) -> Regions:
    chosen = quorum.regions
    return Regions(chosen.region_map, chosen.skipped, chosen)


def _plan_share(source: StoreSource, setup: BackupSetup, quorum: Quorum, own: Plan) -> ReadPlan:
    """Decide how to read the key ranges `own`, which are this store's share of the backup."""
    read = source.plan(setup, CheckedPlan(_regions(quorum), own, ()))
    return structs.replace(
        read,
        cover=Cover(read.cover.covered, ()),  # Other stores may cover the remaining keys.
        replicas=chosen_notes(own, quorum.choices, quorum.states),
        notes=describe_incremental(read.plan, setup.base),
    )


def _has_schemas(request: BackupRequest, scope: Scope) -> bool:
    # The TiDB meta keys may be backed up by another store.
    asked = (CoveredKeys(scope.window, 0),)
    is_wanted = request.schemas is not False
    return is_wanted and is_for_tables(scope.kind, scope.api_version, asked)


def _unchanged(brange: BackupRange) -> FinishedRange:
    region = brange.region
    keys = brange.raw_start_key, brange.raw_end_key
    return FinishedRange(region.id, region.epoch.version, *keys, (), (), brange.as_of)


def _describe_remaining_work(quorum: Quorum, state: PartState) -> Iterator[str]:
    """Yield the steps that other stores must take before a `--part` backup can be published."""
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
