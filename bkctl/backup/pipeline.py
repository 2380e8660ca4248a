"""Run all steps of one backup.

1. open      snapshot the stores and lock the repository
2. check     validate the Regions; if they have changed, snapshot the stores again
3. base      select the base backup, which determines the time range and the name
4. plan      compute the key ranges to read
5. claim     reserve the backup name, or resume an incomplete backup
6. run       back up the ranges on the workers
7. publish   write backupmeta, or a report of the errors
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial

from msgspec import structs

from bkctl.backup.findings import ComparisonNeededError, follow_replica_findings, record_base_damage
from bkctl.backup.incremental.base_selection import (
    BackupIdentity,
    find_base,
    find_base_of_window,
    find_unfinished,
    key_warnings_of_full,
    with_reached,
)
from bkctl.backup.job import Claimed, Job
from bkctl.backup.publish.br_schemas import find_schemas, with_schemas
from bkctl.backup.publish.cache_update import update_cache
from bkctl.backup.publish.cost import explain_cost
from bkctl.backup.publish.keyspaces import read_keyspaces, with_keyspaces
from bkctl.backup.publish.report import (
    capture_lineages,
    describe_store_problems,
    make_meta,
    make_report,
    refusal_report,
)
from bkctl.backup.publish.resume import (
    BY_TABLE,
    build_resume_settings,
    check_same_settings,
    lost_settings,
    was_any_store_reverted,
    was_started_by_table,
)
from bkctl.backup.publish.throughput import PaceNotes
from bkctl.backup.request import BackupRequest
from bkctl.codec.tso import format_ts
from bkctl.errors import StorageError
from bkctl.keys import KeyRange
from bkctl.mvcc.entries.raw_digest import ContentHash
from bkctl.process.events import Listener, Listeners
from bkctl.process.folders import refuse_work_dir_in
from bkctl.regions.spans import count_completed, span_of
from bkctl.repository.backup_dir.checkpoint import remove_checkpoints
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.covered_keys import ContentDigest
from bkctl.repository.backupmeta.names import default_backup_name
from bkctl.repository.catalog.summary import join_rules, settings_in
from bkctl.repository.locking.lock import RepositoryLock, of_store, repository_lock
from bkctl.repository.read.table_key_ranges import key_selector, keys_to_back_up
from bkctl.repository.retention.base_locks import retain_bases_of
from bkctl.source.checkpoints import claim_info, keep_finished
from bkctl.source.gc_check import check_gc
from bkctl.source.model.base import BaseBackup
from bkctl.source.model.context import ReadPlan, RunContext
from bkctl.source.model.scope import Scope
from bkctl.source.outcome import is_refused
from bkctl.source.planned import allow_omission, has_unreadable_keys, scan_plan
from bkctl.source.planning import CheckedPlan
from bkctl.source.recovery_point import (
    is_clock_behind,
    is_complete_at_end_ts,
    is_older_than_base,
    with_store_states,
)
from bkctl.source.results import RunResult
from bkctl.source.stores import StoreSource, opened_stores
from bkctl.source.workers import Executor, backup_workers
from bkctl.storage.base import Storage
from bkctl.storage.counted import counted_storage
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END

SUFFIX = "-partial"
"""The name suffix of a backup from which keys are missing because of corruption."""

# A scheduled job may start early by this fraction of its time range. For a day, that is 72 minutes,
# which includes the change to daylight saving time.
_SLACK_DIVISOR = 20
_CLOCK_IS_BEHIND = (
    "the store has writes that are later than this machine's current time, so one of the clocks "
    "is wrong; GC may have removed versions that the backup needs, so it has no recovery point. "
    "Correct the clock, or specify --pd or --gc-safe-point"
)
_WORKER_WAS_LOST = (
    "a worker process was lost, and its ranges were read again; check the hosts for crashes and "
    "for lack of memory"
)


def take_backup(
    request: BackupRequest,
    listener: Listener,
    is_cancelled: Callable[[], bool] = lambda: False,
    executor: Executor | None = None,
    notify: Callable[[str], None] = lambda message: None,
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
    notes = PaceNotes()
    context = RunContext(executor, Listeners(listener, notes), is_cancelled, notify)

    def attempt(request: BackupRequest) -> Report:
        compared = _for_comparison(request, context)
        with opened_stores(compared, context, partial(_take_backup, request, notes)) as report:
            return report

    try:
        return attempt(request)
    except ComparisonNeededError as e:  # Only the opened stores show which cluster this is.
        outvoted = e.findings
    return attempt(structs.replace(request, outvoted=outvoted))


def _for_comparison(request: BackupRequest, context: RunContext) -> BackupRequest:
    """Return the request with the end timestamp at which replicas must be compared.

    For a resumed backup, that is the interrupted run's end timestamp: at a later time, a newer
    version could hide a version that a replica has lost. A request that does not both resume and
    compare replicas is returned unchanged.
    """
    if not ((request.compares_replicas or request.outvoted) and request.resume_newest):
        return request

    def find_end(source: StoreSource) -> int | None:
        ident = source.stores.ident
        scope = _with_named_keys(request, source).checked_of(ident.api_version, source.stores.path)
        subject = build_backup_identity(request, scope, ident.cluster_id, source.store_id)
        with counted_storage(request.storage, context.listener.storage_used) as storage:
            start_ts = find_start(request, scope, subject, storage).start_ts
            unfinished = find_unfinished(storage, subject, start_ts, request.name)
        return None if unfinished is None else unfinished.facts.end_ts

    plain = structs.replace(request, compares_replicas=False, outvoted=())
    with opened_stores(plain, context, find_end) as end_ts:
        if not end_ts:
            return request
    scope = structs.replace(request.scope, start_ts=0, end_ts=end_ts)
    return structs.replace(request, scope=scope, ends_now=False)


def _take_backup(request: BackupRequest, notes: PaceNotes, source: StoreSource) -> Report:
    context, notify = source.context, source.context.notify
    request = request.for_stores(source.stores).with_replicas(source.request.replicas)
    if source.request.ends_now:  # A comparison of the replicas moves the end timestamp.
        request = structs.replace(request, scope=source.request.scope)
    with _open_repository(request, source) as (storage, lock):
        follow_replica_findings(request, source, storage)
        source.refresh()  # The wait for the repository lock can be long.
        requested_scope = _with_named_keys(request, source)
        scope = requested_scope.checked_of(source.stores.ident.api_version, source.stores.path)
        found = source.check(scope)
        # Inspect the final store snapshot, so that the findings apply to the data that is read.
        job = _prepare_job(request, scope, source, storage)
        if request.tables is not None:
            job = structs.replace(job, scope=_limit_scope_to_tables(job, source, found))
        read = source.plan(job, found)
        job = structs.replace(job, has_schemas=find_schemas(job, read))
        if read.is_damaged or job.name.endswith(SUFFIX):
            job = _as_partial(job)
        if is_refused(job, read):
            return refusal_report(job, read)
        if read.refused and read.ranges:
            notify(_describe_refused_ranges(read))
        for warning in describe_store_problems(job):
            notify(warning)
        read = with_store_states(job, read)
        job, claimed = _claim(job, read, notify)
        result = run_plan(job, read, claimed, context)
        if has_unreadable_keys(job, result):
            abandoned, was_resumed = claimed.backup_dir, job.resumes
            job = structs.replace(_as_partial(job), resumes=False)
            notify(
                f"some keys cannot be read ({result.failures[0].message}), so the backup starts "
                f"again without them, as {job.name}"
            )
            job, claimed = _claim(job, read, notify)
            if was_resumed:  # An earlier run may have saved keys that are now unreadable.
                notify(
                    f"the incomplete backup {abandoned.name} is kept, and can still be resumed; "
                    "remove it with bkctl delete if it is not needed"
                )
            else:
                abandoned.delete()
            result = run_plan(job, read, claimed, context)
        if result.has_losses and not (result.failures or result.cancelled):
            notify(_WORKER_WAS_LOST)
        if is_clock_behind(job, result.newest_ts):
            notify(_CLOCK_IS_BEHIND)
        elif not (job.base.name or is_complete_at_end_ts(job, result.newest_ts)):
            subject = build_backup_identity(
                request, job.scope, job.stores.ident.cluster_id, job.store_id
            )
            job = structs.replace(job, base=with_reached(storage, subject, job.base))
        report = structs.replace(summarize_run(job, read, claimed, result), pace=notes.pace)
        return _publish(job, read, claimed, result, report, lock, notify)


def run_plan(job: Job, read: ReadPlan, claimed: Claimed, context: RunContext) -> RunResult:
    """Back up the planned ranges that have no checkpoint, and let the workers exit."""
    result = scan_plan(job, read, job.output, claimed.spans(job.scope.has_plain_keys), context)
    if result.base_damage:
        record_base_damage(job, result.base_damage, context.notify)
    if not has_unreadable_keys(job, result):  # Otherwise the backup starts again as partial.
        context.executor.dismiss()
    return result


def _as_partial(job: Job) -> Job:
    """Return a copy of the backup `job` that may omit unreadable keys, and is named as partial."""
    return structs.replace(allow_omission(job), name=job.name.removesuffix(SUFFIX) + SUFFIX)


def _describe_refused_ranges(read: ReadPlan) -> str:
    """Return a warning, shown before the backup starts, that some key ranges are sure to fail."""
    first = read.refused[0]
    more = f" (and {len(read.refused) - 1:,} more)" if len(read.refused) > 1 else ""
    return (
        f"region {first.backup_range.region.id} cannot be backed up{more}, so the backup will not "
        f"be published: {first.message}. The other regions are backed up now, so that --resume "
        "can continue from them"
    )


def _limit_scope_to_tables(job: Job, source: StoreSource, found: CheckedPlan) -> Scope:
    """Return the backup's time and key range, narrowed to the tables that `--filter` selects."""
    request = job.request
    assert request.tables is not None
    _warn_of_damaged_schemas(source, found)
    with source.schemas(found, job.scope.end_ts, may_omit=request.skips_damaged) as schemas:
        keys = keys_to_back_up(schemas, request.tables)
    return structs.replace(job.scope, keys=keys)


def _warn_of_damaged_schemas(source: StoreSource, found: CheckedPlan) -> None:
    damage = found.regions.assignment
    if damage is not None and damage.doubtful.within(KeyRange(SCHEMAS, SCHEMAS_END)):
        source.context.notify(
            "some of TiDB's schemas are lost or uncertain, so a table may not be found by its "
            "name; if so, back up all tables, or specify keys by table ID, such as t100_r500"
        )


@contextlib.contextmanager
def _open_repository(
    request: BackupRequest, source: StoreSource
) -> Iterator[tuple[Storage, RepositoryLock]]:
    context, of = source.context, of_store(source.stores.ident.cluster_id, source.store_id)
    with (
        counted_storage(request.storage, context.listener.storage_used) as storage,
        repository_lock(
            storage,
            "backup",
            notify=context.notify,
            of=of,
            wait=request.wait_lock,
            is_cancelled=context.is_cancelled,
        ) as lock,
    ):
        yield storage, lock


def _prepare_job(
    request: BackupRequest, scope: Scope, source: StoreSource, storage: Storage
) -> Job:
    """Determine a backup's base backup, time range and name, and return them as a Job.

    If requested, also set a service GC safe point.
    """
    stores, store_id, notify = source.stores, source.store_id, source.context.notify
    subject = build_backup_identity(request, scope, stores.ident.cluster_id, store_id)
    base = find_start(request, scope, subject, storage, notify)
    if is_older_than_base(stores, base):
        notify(
            f"{stores.path} has fewer writes than when the newest backup was taken, so the store "
            "is an older copy or was recreated. The missing writes remain in the earlier "
            "backups, and the backup name 'latest' still refers to those backups; check that "
            "--db is the store's current data directory"
        )
    scope = structs.replace(scope, start_ts=base.start_ts)
    name, resumes = request.name, request.resume
    if request.resume_newest:
        unfinished = find_unfinished(storage, subject, scope.start_ts, name)
        if unfinished is not None:
            name = unfinished.name
            scope = structs.replace(scope, end_ts=unfinished.facts.end_ts or scope.end_ts)
        resumes = bool(name)
    gc = check_gc(request, scope, stores, base)
    name = name or default_backup_name(scope.end_ts, scope.kind)
    return Job(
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


def build_backup_identity(
    request: BackupRequest, scope: Scope, cluster_id: int, store_id: int
) -> BackupIdentity:
    """Return the identity used to find earlier backups of the same data.

    `store_id` is 0 for a backup of several stores.
    """
    cf = scope.family if scope.is_raw else ""
    key_check = request.cipher.check_value if request.cipher else ""
    tables = join_rules(request.filter_rules)
    return BackupIdentity(
        store_id,
        cluster_id,
        scope.window,
        scope.mode,
        cf,
        scope.api_version,
        key_check,
        tables,
        request.asks_for_plaintext,
    )


def find_start(
    request: BackupRequest,
    scope: Scope,
    subject: BackupIdentity,
    storage: Storage,
    notify: Callable[[str], None] = lambda message: None,
) -> BaseBackup:
    """Find the earlier backup that a new backup continues from, and so its start timestamp.

    The result has an empty name if there is no such base backup. `subject` identifies the cluster,
    store and keys being backed up. `notify` receives a warning if the repository is damaged, or if
    `--start-ts` matches no existing backup.
    """

    def find(kept: str = "") -> BaseBackup:
        if not request.incremental:
            return _find_base_at_start_ts(request, scope, subject, storage, notify, kept)
        empty = None
        if scope.has_plain_keys:
            empty = ContentHash(request.cipher.content_key if request.cipher else b"").digest()
        return find_base(storage, subject, scope.end_ts, request.full_every, empty, kept)

    base = find()
    if base.warnings and request.resume and request.name:
        kept = settings_in(BackupDir(storage, request.name).read_claim() or b"").get("base")
        if kept and kept != base.name and (base := find(kept)).name == kept:
            notify(
                f"{request.name} is resumed on {kept}, whose chain has been found corrupt since, "
                "so it may not restore; take a new backup afterwards"
            )
    for warning in base.warnings:
        notify(warning)
    return base


def _find_base_at_start_ts(
    request: BackupRequest,
    scope: Scope,
    subject: BackupIdentity,
    storage: Storage,
    notify: Callable[[str], None],
    kept: str,
) -> BaseBackup:
    """Return the backup that ends at an explicit `--start-ts`; warn if there is none."""
    if not (start_ts := scope.start_ts):
        return BaseBackup(0, "", "", warnings=key_warnings_of_full(storage, subject))
    slack = (scope.end_ts - start_ts) // _SLACK_DIVISOR if request.start_by_clock else None
    base = find_base_of_window(storage, subject, start_ts, slack, kept)
    if base.start_ts and not base.name:
        notify(
            f"no complete backup of this data ends at --start-ts {start_ts} "
            f"({format_ts(start_ts)}), so this incremental backup has no base and cannot be "
            "restored alone; use --incremental instead of --start-ts to continue from the newest "
            "backup"
        )
    return base


def _claim(job: Job, read: ReadPlan, notify: Callable[[str], None]) -> tuple[Job, Claimed]:
    """Reserve the name of a new backup, or reopen the incomplete backup that is being resumed.

    Return the job, and the reserved backup directory with its reusable checkpoints. A resumed
    backup splits its files by table only if the original run did.
    """
    request = job.request
    backup_dir = BackupDir(job.storage, job.name)
    if job.resumes:
        job = structs.replace(job, has_schemas=was_started_by_table(backup_dir, request.schemas))
    settings = build_resume_settings(
        request, job.scope, job.stores.ident.cluster_id, job.store_id, job.base.name
    )
    if job.has_schemas:
        settings[BY_TABLE] = True
    if read.lost or read.uncertain:
        settings |= lost_settings((*read.lost, *read.uncertain))
    if not job.resumes:
        lineages = capture_lineages(job)
        backup_dir.claim(claim_info("backup", settings, lineages, store=str(job.stores.path)))
        return job, Claimed(backup_dir, [], lineages)
    check_same_settings(backup_dir, settings)
    was_reverted = was_any_store_reverted(backup_dir.read_claim(), job.stores)
    if was_reverted:
        notify(
            f"the store {job.stores.path} was replaced with an older copy after backup {job.name} "
            "started, so the interrupted backup's progress is discarded and the entire store is "
            "read again"
        )
    finished = keep_finished(
        job.storage,
        backup_dir,
        () if was_reverted else read.plan.ranges,
        job.scope.has_plain_keys,
        replica_statuses=job.stores.replica_statuses,
        written_at=max(source.written_at for source in job.stores.sources),
    )
    return job, Claimed(backup_dir, finished, () if finished else capture_lineages(job))


def summarize_run(job: Job, read: ReadPlan, claimed: Claimed, result: RunResult) -> Report:
    """Build a backup's report, counting both this run and any interrupted runs that it resumed.

    `result` holds the files and failures of this run. It is modified: the work that the interrupted
    runs finished (`claimed.finished`) is added to it.
    """
    ranges, done = read.plan.ranges, claimed.spans(job.scope.has_plain_keys)
    for record in claimed.finished:
        result.files += record.files
        result.decided_locks += record.decided_locks
        if record.is_in_full:
            result.in_full.append(KeyRange(record.start_key, record.end_key))
        if record.content:
            keys = KeyRange(record.start_key, record.end_key)
            result.contents.append(ContentDigest(keys, record.content))
        if record.is_unchanged:
            result.unchanged.append(KeyRange(record.start_key, record.end_key))
    # Count the plan's ranges, each of which may have been backed up in several pieces.
    resumed = count_completed(ranges, done)
    result.done = count_completed(ranges, [*done, *map(span_of, result.done_ranges)])
    newest = (record.newest_ts for record in claimed.finished)
    result.newest_ts = max((result.newest_ts, *newest))
    report = make_report(job, read, result, resumed)
    return structs.replace(
        report, held_back_bytes=result.held_back_bytes, cost=explain_cost(job, result)
    )


def _publish(
    job: Job,
    read: ReadPlan,
    claimed: Claimed,
    result: RunResult,
    report: Report,
    lock: RepositoryLock,
    notify: Callable[[str], None],
) -> Report:
    """Write and return the backup's report, and publish the backup if all ranges succeeded."""
    is_partial = report.is_damaged and not (result.failures or result.cancelled)
    if report.status != "ok" and not is_partial:
        claimed.backup_dir.write_report(report)
        return report
    meta, request = make_meta(job, result, is_partial=is_partial), job.request
    if job.has_schemas and not job.storage.discards:
        meta, notes = with_schemas(
            claimed.backup_dir,
            meta,
            report.covered or (),
            request.cipher,
            required=bool(request.schemas),
            wanted=request.tables,
            notify=notify,
        )
        report = structs.replace(report, notes=(*report.notes, *notes))
    report = structs.replace(report, lineages=claimed.lineages)
    report = with_keyspaces(report, read_keyspaces(job, notify), job.base, meta.api_version)
    retain_bases_of(job.storage, report)
    report = claimed.backup_dir.publish(meta, report, lock.check)
    if request.gc_hold is not None:
        request.gc_hold.move_on()
    with contextlib.suppress(StorageError):  # the backup is already published
        claimed.backup_dir.remove_unnamed({file.name for file in meta.files})
    with contextlib.suppress(StorageError):
        remove_checkpoints(job.storage, job.name)
    update_cache(claimed.backup_dir, report)
    return report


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
