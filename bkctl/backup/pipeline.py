"""Take one backup, in the eight steps of `_run_steps`.

1. open      snapshot the stores, and lock the repository
2. check     validate the Regions; if they have changed, snapshot the stores again
3. base      select the base backup, which determines the time range and the name
4. plan      compute the key ranges to read
5. claim     reserve the backup's name, or resume an unfinished backup
6. scan      back up the ranges on the workers, and retry those that fail
7. confirm   compare the result with TiKV, and scan the keys that differ again
8. publish   write the report, and then backupmeta if the backup is complete
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial

from msgspec import Struct, structs

from bkctl.backup.confirmation import Confirmer
from bkctl.backup.findings import follow_replica_findings, record_base_damage
from bkctl.backup.incremental.admission import admit
from bkctl.backup.incremental.base_selection import BackupIdentity, find_unfinished, with_reached
from bkctl.backup.incremental.recent_base import waited_for_base
from bkctl.backup.incremental.start import build_backup_identity, find_start
from bkctl.backup.plaintext import check_encrypted_store
from bkctl.backup.publish.br_schemas import find_schemas
from bkctl.backup.publish.claim import claim_directory
from bkctl.backup.publish.keyspaces import read_keyspaces, with_keyspaces
from bkctl.backup.publish.publication import FinishedBackup, publish_backup
from bkctl.backup.publish.report import (
    describe_store_problems,
    refusal_report,
    require_report_fits,
)
from bkctl.backup.publish.resume import lacks_seal, was_started_by_table
from bkctl.backup.publish.run_summary import summarize_run
from bkctl.backup.publish.throughput import PaceNotes
from bkctl.backup.request import BackupRequest
from bkctl.backup.second_scan import SecondScan
from bkctl.backup.state import BackupSetup, Claimed
from bkctl.codec.tso import format_ts
from bkctl.errors import GcPassedError, RepositoryLockedError
from bkctl.keys import KeyRange
from bkctl.process.events import Listener, Listeners
from bkctl.process.folders import refuse_work_dir_in
from bkctl.process.watchdog import WATCHDOG
from bkctl.repository.backup_dir.checkpoint import remove_checkpoints
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.names import default_backup_name
from bkctl.repository.catalog.listing import Catalog
from bkctl.repository.locking.lock import RepositoryLock, of_store, repository_lock
from bkctl.repository.read.table_key_ranges import key_selector, keys_to_back_up
from bkctl.source.gc_check import GcCheck, check_gc, has_accepted_gc
from bkctl.source.interface import allow_omission, has_unreadable_keys, scan_plan
from bkctl.source.model.base import BaseBackup
from bkctl.source.model.context import ReadPlan, RunContext
from bkctl.source.model.scope import Scope
from bkctl.source.outcome import CLOCK_IS_BEHIND, is_refused, later_commit_notes
from bkctl.source.planning_steps import CheckedPlan, may_have_schemas, require_right_mode
from bkctl.source.recovery_point import (
    is_clock_behind,
    is_complete_at_end_ts,
    is_older_than_base,
    with_store_states,
)
from bkctl.source.results import RunResult
from bkctl.source.stores import Attempts, StoreSource, caching_logs, opened_stores
from bkctl.source.workers import Executor, backup_workers
from bkctl.storage.base import DeniedError, Storage
from bkctl.storage.counted import counted_storage
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END
from bkctl.verdict.notice import Notify, routine

SUFFIX = "-partial"
"""The name suffix of a backup from which keys are missing because of corruption."""

_WORKER_WAS_LOST = (
    "a worker process was lost, and its ranges were read again; check the hosts for crashes and "
    "for lack of memory"
)


class LockedRepository(Struct, frozen=True):
    """The repository, which no other backup of these stores writes to while `lock` is held."""

    storage: Storage
    lock: RepositoryLock


class CheckedRegions(Struct, frozen=True):
    """The requested keys and time range (`scope`), and their Regions in the final snapshots."""

    request: BackupRequest
    scope: Scope
    found: CheckedPlan


class PlannedBackup(Struct, frozen=True):
    """A backup's final name and keys (`setup`), and the ranges to read from each store (`read`)."""

    setup: BackupSetup
    read: ReadPlan


class ScannedBackup(Struct, frozen=True):
    """A backup whose ranges have all been saved or have failed, as `result` lists."""

    plan: PlannedBackup
    directory: Claimed
    result: RunResult


def take_backup(
    request: BackupRequest,
    listener: Listener,
    is_cancelled: Callable[[], bool] = lambda: False,
    executor: Executor | None = None,
    notify: Notify = lambda message: None,
) -> Report:
    """Run a backup on `executor`, publish it if all ranges succeed, and return its report.

    The store's repository lock is held throughout. The workers are dismissed at the end.

    The report's status is `ok` (published), `partial` or `failed` (not published; the report lists
    the errors), or `cancelled`. With `--skip-damaged`, a `partial` backup can be published too
    (`is_published`), without its `lost` keys. If no Region covers some of the requested keys, the
    backup fails before it starts, unless the request allows gaps. `notify` receives warnings,
    including those about the repository lock.

    Raise UsageError, SourceError or RegionMapError before any data is read, RepositoryLockedError
    if another run is backing up this store or has locked the entire repository, and StorageError if
    the destination fails.
    """
    if executor is None:
        with backup_workers(request.jobs) as own:
            return take_backup(request, listener, is_cancelled, own, notify)
    if request.cipher is not None:
        refuse_work_dir_in(request.storage.path, request.source.work_dir)
    request = structs.replace(
        request, select_keys=key_selector(request.tables, request.read_window)
    )
    pace = PaceNotes()
    context = RunContext(executor, Listeners(listener, pace), is_cancelled, notify)
    with caching_logs(request, context) as sharing:
        return _run_steps(sharing, context, pace)


def _run_steps(request: BackupRequest, context: RunContext, pace: PaceNotes) -> Report:
    attempts = Attempts(context)
    confirmer = Confirmer(request, context.is_cancelled, context.notify, context.listener)
    while True:  # Starts again with new snapshots. The scan retries its own ranges.
        with (
            attempts.retrying(),
            attempts.open_stores(request, partial(_for_comparison, context=context)) as source,
            lock_repository(request, source) as repository,
        ):
            catalog = admit(source.stores, request.scope.end_ts, repository.storage, context.notify)
            if outvoted := follow_replica_findings(request, source, repository.storage):
                request = structs.replace(request, outvoted=outvoted)
                continue  # The replicas have differed before, so they are compared first.
            regions = check_regions(request, source)
            if waited_for_base(request, regions.scope.end_ts, source, repository.storage):
                continue
            setup = select_base(regions, source, repository, catalog)
            plan = plan_ranges(setup, regions, source)
            if is_refused(plan.setup, plan.read):
                return refusal_report(plan.setup, plan.read)
            directory = claim_directory(plan.setup, plan.read, context.notify)
            with confirmer.during_scan(plan.setup) as early:
                both = structs.replace(context, listener=Listeners(context.listener, early))
                scanned = scan_ranges(plan, directory, both)
            with WATCHDOG.finishing():  # A signal ends the confirmation, but keeps the scan.
                report = structs.replace(confirm(scanned, confirmer, context), pace=pace.pace)
                return publish(scanned, report, repository, context.notify)


@contextlib.contextmanager
def lock_repository(request: BackupRequest, source: StoreSource) -> Iterator[LockedRepository]:
    """Open the repository, and hold the lock for backups of these stores during the block.

    Before that creates the repository, raise UsageError if an encrypted store needs a backup key.
    """
    for each in source.stores.sources:
        if each.is_encrypted:
            check_encrypted_store(request, each.path)
    context, store = source.context, (source.stores.ident.cluster_id, source.store_id)
    with contextlib.ExitStack() as stack:
        storage = stack.enter_context(
            counted_storage(request.storage, context.listener.storage_used)
        )
        if request.turn is not None and request.turn[0] == store:
            lock = request.turn[1]
        else:
            held = store_lock(
                storage, store, request.wait_lock, context.notify, context.is_cancelled
            )
            lock = stack.enter_context(held)
        yield LockedRepository(storage, lock)


@contextlib.contextmanager
def store_lock(
    storage: Storage,
    store: tuple[int, int],
    wait: float,
    notify: Notify,
    is_cancelled: Callable[[], bool] = lambda: False,
) -> Iterator[RepositoryLock]:
    """Hold the lock for backups of a cluster ID and store ID, which a refusal also has."""
    try:
        with repository_lock(
            storage,
            "backup",
            notify=notify,
            of=of_store(*store),
            wait=wait,
            is_cancelled=is_cancelled,
        ) as lock:
            yield lock
    except RepositoryLockedError as e:
        e.store = store
        raise


def check_regions(request: BackupRequest, source: StoreSource) -> CheckedRegions:
    """Find the Regions of the requested keys, and check them against the stores' own metadata."""
    request = request.for_stores(source.stores).with_replicas(source.request.replicas)
    if source.request.ends_now:  # A comparison of the replicas moves the end timestamp.
        request = structs.replace(request, scope=source.request.scope)
    request = source.with_consistent_end(request)
    source.refresh()  # The wait for the repository lock can be long.
    scope = _with_named_keys(request, source)
    scope = scope.checked_of(source.stores.ident.api_version, source.stores.path)
    return CheckedRegions(request, scope, source.check(scope))


def select_base(
    regions: CheckedRegions,
    source: StoreSource,
    repository: LockedRepository,
    catalog: Catalog | None,
) -> BackupSetup:
    """Select the base backup, which determines the time range and the name.

    Also check that GC has not passed that time range, and set a service GC safe point if requested.
    """
    request, scope, storage = regions.request, regions.scope, repository.storage
    stores, store_id, notify = source.stores, source.store_id, source.context.notify
    subject = _identity_of(request, scope, source)
    base = find_start(request, scope, subject, storage, notify, catalog)
    if is_older_than_base(stores, base):
        notify(
            f"{stores.path} has fewer writes than when the newest backup was taken, so the store "
            "is an older copy or was recreated. The missing writes remain only in the earlier "
            "backups. If the store has taken newer writes, 'latest' will mean this backup, and "
            "prune will delete those in time, so pin the newest of them. Check that --db is the "
            "store's current data directory"
        )
    scope = structs.replace(scope, start_ts=base.start_ts)
    name, resumes, gc = request.name, request.resume, None
    if request.resume_newest:
        unfinished = find_unfinished(storage, subject, scope.start_ts, name)
        if unfinished and (name or _is_worth_resuming(BackupDir(storage, unfinished.name))):
            earlier = structs.replace(scope, end_ts=unfinished.facts.end_ts or scope.end_ts)
            if gc := _check_resumed(request, earlier, source, base, unfinished.name):
                name, scope = unfinished.name, earlier
        resumes = bool(name)
    gc = gc or check_gc(request, scope, stores, base)
    name = name or default_backup_name(scope.end_ts, scope.kind)
    return BackupSetup(
        request=gc.request,
        scope=scope,
        stores=stores,
        store_id=store_id,
        storage=storage,
        name=name,
        base=base,
        start_time=source.start_time,
        resumes=resumes,
        reads_all=request.read_all,
        knows_gc=gc.is_known,
        gc_safe_point=gc.safe_point,
    )


def _identity_of(request: BackupRequest, scope: Scope, source: StoreSource) -> BackupIdentity:
    stores = source.stores
    subject = build_backup_identity(request, scope, stores.ident.cluster_id, source.store_id)
    return structs.replace(subject, is_only_store=stores.is_only_store)


def _is_worth_resuming(backup_dir: BackupDir) -> bool:
    # Without a seal, no checkpoint is kept, and anybody may have chosen the end timestamp.
    return not lacks_seal(backup_dir) and backup_dir.can_be_published()


def _check_resumed(
    request: BackupRequest, scope: Scope, source: StoreSource, base: BaseBackup, name: str
) -> GcCheck[BackupRequest] | None:
    """Check the interrupted backup `name` against GC; return None if a new one must replace it.

    Raise GcPassedError instead if the user has named that backup.
    """
    with contextlib.suppress(GcPassedError):
        gc = check_gc(request, scope, source.stores, base)
        # --skip-damaged accepts uncertain keys, but a new backup may not have any.
        is_avoidable = (gc.safe_point or 0) <= request.scope.end_ts and not request.name
        if not (has_accepted_gc(gc.request) and is_avoidable):
            return gc
    problem = (
        f"the interrupted backup {name} cannot be resumed, because GC has passed its end "
        f"timestamp ({format_ts(scope.end_ts)})"
    )
    if request.name:
        raise GcPassedError(
            f"{problem}; for a new backup, remove --resume and specify a different --name"
        )
    source.context.notify(routine(f"{problem}, so a new backup is taken"))
    return None


def plan_ranges(setup: BackupSetup, regions: CheckedRegions, source: StoreSource) -> PlannedBackup:
    """Compute the key ranges to read, and warn of the problems that are known before the scan."""
    request, notify = setup.request, source.context.notify
    if not (request.skips_damaged or request.repairs):
        require_right_mode(setup.stores.sources, setup.scope)
    if request.tables is not None:
        setup = structs.replace(setup, scope=_limit_scope_to_tables(setup, source, regions.found))
    read = source.plan(setup, regions.found)
    setup = structs.replace(setup, has_schemas=find_schemas(setup, read))
    if read.is_damaged or setup.name.endswith(SUFFIX):
        setup = _as_partial(setup)
    if is_refused(setup, read):
        return PlannedBackup(setup, read)
    require_report_fits(read)
    if read.refused and read.ranges:
        notify(_describe_refused_ranges(read))
    for warning in describe_store_problems(setup):
        notify(warning)
    if setup.resumes:  # Its files are split by table only if those of the interrupted run are.
        by_table = was_started_by_table(BackupDir(setup.storage, setup.name), request.schemas)
        setup = structs.replace(setup, has_schemas=by_table)
    return PlannedBackup(setup, with_store_states(setup, read))


def scan_ranges(plan: PlannedBackup, directory: Claimed, context: RunContext) -> ScannedBackup:
    """Back up the ranges into `directory`. `scan_plan` retries locked and failed ranges."""
    scanned = ScannedBackup(plan, directory, run_plan(plan.setup, plan.read, directory, context))
    if has_unreadable_keys(plan.setup, scanned.result):
        scanned = _scan_again_as_partial(scanned, context)
    result = scanned.result
    if result.has_losses and not (result.failures or result.cancelled):
        context.notify(_WORKER_WAS_LOST)
    return scanned


def confirm(scanned: ScannedBackup, confirmer: Confirmer, context: RunContext) -> Report:
    """Return the backup's report, after TiKV has confirmed its files, and let the workers exit."""
    result, read = scanned.result, scanned.plan.read
    setup = _with_confirmed_time(scanned.plan.setup, result, context.notify)
    report = summarize_run(setup, read, scanned.directory, result)
    if is_clock_behind(setup, result.newest_ts):
        report = structs.replace(report, notes=(*report.notes, CLOCK_IS_BEHIND))
    if not (result.failures or result.cancelled):
        keyspaces = read_keyspaces(setup, context.notify)
        report = with_keyspaces(report, keyspaces, setup.base, setup.stores.ident.api_version)
        report = confirmer.confirmed(
            report,
            result,
            setup.storage,
            setup.scope.window,
            setup.scope.api_version,
            setup.base,
            is_live=any(source.is_live for source in setup.stores.sources),
            saw_damage=setup.request.repairs or result.has_met_damage,
            scan_again=SecondScan(setup, context, report, result),
            executor=context.executor,
        )
    context.executor.dismiss()
    return report


def publish(
    scanned: ScannedBackup,
    report: Report,
    repository: LockedRepository,
    notify: Notify,
) -> Report:
    """Write and return the backup's report, and publish the backup if all ranges have succeeded."""
    setup, claimed, result = scanned.plan.setup, scanned.directory, scanned.result
    if result.failures or result.cancelled:
        claimed.backup_dir.write_report(report)
        return report
    request, backup_dir, reads = setup.request, claimed.backup_dir, scanned.plan.read.reads
    backup = FinishedBackup(
        backup_dir=backup_dir,
        scope=setup.scope,
        files=tuple(result.files),
        base=setup.base,
        tables=request.tables,
        request=request,
        has_schemas=setup.has_schemas,
        requires_schemas=bool(request.schemas),
        # A backup file can span TiDB's meta keys although no store has any.
        may_be_tidb=may_have_schemas(file for each in reads for file in each.files),
    )
    cleanups = (
        partial(backup_dir.remove_unnamed, {file.name for file in backup.files}),
        partial(remove_checkpoints, setup.storage, setup.name),
    )
    report = structs.replace(report, lineages=claimed.lineages)
    report = publish_backup(backup, report, repository.lock.check, cleanups, notify)
    if request.gc_hold is not None:
        request.gc_hold.move_on()
    return report


def run_plan(
    setup: BackupSetup, read: ReadPlan, claimed: Claimed, context: RunContext
) -> RunResult:
    """Back up the planned ranges that have no checkpoint."""
    result = scan_plan(
        setup, read, setup.output, claimed.spans(setup.scope.has_plain_keys), context
    )
    if result.base_damage:
        record_base_damage(
            setup.storage, setup.base, setup.request.cipher, result.base_damage, context.notify
        )
    return result


def _scan_again_as_partial(failed: ScannedBackup, context: RunContext) -> ScannedBackup:
    """Back up the ranges again under a partial backup's name, omitting the unreadable keys."""
    earlier, read, abandoned = failed.plan.setup, failed.plan.read, failed.directory.backup_dir
    setup = structs.replace(_as_partial(earlier), resumes=False)
    context.notify(
        f"some keys cannot be read ({failed.result.failures[0].message}), so the backup starts "
        f"again without them, as {setup.name}"
    )
    directory = claim_directory(setup, read, context.notify)
    if earlier.resumes:  # An earlier run may have saved keys that are now unreadable.
        context.notify(
            f"the incomplete backup {abandoned.name} is kept, and can still be resumed; "
            "remove it with bkctl delete if it is not needed"
        )
    else:
        with contextlib.suppress(DeniedError):  # `prune` removes it.
            abandoned.delete()
    return ScannedBackup(
        PlannedBackup(setup, read), directory, run_plan(setup, read, directory, context)
    )


def _with_confirmed_time(setup: BackupSetup, result: RunResult, notify: Notify) -> BackupSetup:
    """Return `setup` with evidence that the cluster's time has passed the end timestamp.

    The recovery point needs that evidence. If neither a base backup nor the scanned commits give
    it, the newest timestamp of any earlier backup is put in `base.reached`.
    """
    for warning in later_commit_notes(setup, result):
        notify(warning)
    if is_clock_behind(setup, result.newest_ts):
        notify(CLOCK_IS_BEHIND)
    elif not (setup.base.name or is_complete_at_end_ts(setup, result.newest_ts)):
        cluster_id = setup.stores.ident.cluster_id
        subject = build_backup_identity(setup.request, setup.scope, cluster_id, setup.store_id)
        return structs.replace(setup, base=with_reached(setup.storage, subject, setup.base))
    return setup


def _for_comparison(request: BackupRequest, context: RunContext) -> BackupRequest:
    """Return the request with the end timestamp at which replicas must be compared.

    For a resumed backup, that is the interrupted run's end timestamp: at a later time, a newer
    version could hide a version that a replica has lost. Any other request is returned unchanged.
    """
    if not request.resume_newest:
        return request

    def find_end(source: StoreSource) -> int | None:
        ident = source.stores.ident
        scope = _with_named_keys(request, source).checked_of(ident.api_version, source.stores.path)
        subject = _identity_of(request, scope, source)
        with counted_storage(request.storage, context.listener.storage_used) as storage:
            start_ts = find_start(request, scope, subject, storage).start_ts
            unfinished = find_unfinished(storage, subject, start_ts, request.name)
            if unfinished and not request.name and lacks_seal(BackupDir(storage, unfinished.name)):
                return None
        return None if unfinished is None else unfinished.facts.end_ts

    plain = structs.replace(request, compares_replicas=False, outvoted=())
    with opened_stores(plain, context, find_end) as end_ts:
        if not end_ts:
            return request
    scope = structs.replace(request.scope, start_ts=0, end_ts=end_ts)
    return structs.replace(request, scope=scope, ends_now=False)


def _as_partial(setup: BackupSetup) -> BackupSetup:
    """Return a copy of `setup` that may omit unreadable keys, and is named as partial."""
    return structs.replace(allow_omission(setup), name=setup.name.removesuffix(SUFFIX) + SUFFIX)


def _describe_refused_ranges(read: ReadPlan) -> str:
    """Return a warning, shown before the backup starts, that some key ranges are sure to fail."""
    first = read.refused[0]
    more = f" (and {len(read.refused) - 1:,} more)" if len(read.refused) > 1 else ""
    return (
        f"region {first.backup_range.region.id} cannot be backed up{more}, so the backup will not "
        f"be published: {first.message}. The other regions are backed up now, so that --resume "
        "can continue from them"
    )


def _limit_scope_to_tables(setup: BackupSetup, source: StoreSource, found: CheckedPlan) -> Scope:
    """Return the backup's time and key range, narrowed to the tables that `--filter` selects."""
    request = setup.request
    assert request.tables is not None
    _warn_of_damaged_schemas(source, found)
    with source.schemas(found, setup.scope.end_ts, may_omit=request.skips_damaged) as schemas:
        keys = keys_to_back_up(schemas, request.tables)
    return structs.replace(setup.scope, keys=keys)


def _warn_of_damaged_schemas(source: StoreSource, found: CheckedPlan) -> None:
    damage = found.regions.assignment
    if damage is not None and damage.doubtful.within(KeyRange(SCHEMAS, SCHEMAS_END)):
        source.context.notify(
            "some of TiDB's schemas are lost or uncertain, so a table may not be found by its "
            "name; if so, back up all tables, or specify keys by table ID, such as t100_r500"
        )


def _with_named_keys(request: BackupRequest, source: StoreSource) -> Scope:
    """Return the backup's scope, with table names in its start and end keys converted to keys.

    The table IDs are looked up in the TiDB schemas of the stores.
    """
    if request.read_window is None:
        return request.scope
    found = source.check_schemas()
    _warn_of_damaged_schemas(source, found)
    with source.schemas(found, request.scope.end_ts) as schemas:
        start, end = request.read_window(schemas)
    return structs.replace(request.scope, start_key=start, end_key=end)
