"""Restores tables from a backup into a running TiDB cluster, alongside its existing tables.

1. choose    select tables by their names at the backup timestamp, and apply the rename rules
2. check     check that the API version and collation setting match, and that the names are free;
             find out what can be kept of an earlier run, and what the cluster's subscribers need
3. create    create the tables in TiDB under temporary names, and read their new IDs from TiKV
4. load      rewrite rows and indexes with the new IDs, and ingest or insert them
5. verify    compare each loaded range with the backup, unless clients may have written to it
6. finish    have TiDB check the indexes, set the statistics, and rename the tables;
             --replace swaps them with the existing ones

Each step returns a frozen value for the next. The first three are in `steps`.

Indexes that may disagree with the rows of a damaged backup are not loaded; TiDB builds them. It
also rebuilds a global index whose entries turn out to name the wrong partitions.

A table that cannot be restored is reported and skipped, and does not stop the others. A slice that
a resumed restore ingests again gets a second, equal version of its keys, which GC removes.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.kv.one_phase import write_marker
from bkctl.errors import DamagedBackupError
from bkctl.keys import NO_KEYS
from bkctl.maintain.fetch.progress import Advance
from bkctl.process import interrupts
from bkctl.process.workers.pool import WorkerPool
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.lost_keys import advising_skip_damaged
from bkctl.repository.read.table_key_ranges import is_excluded
from bkctl.restore.cluster.advice import warn_of_stopped_stores
from bkctl.restore.cluster.jobs.workers import LocalWork, local_pool
from bkctl.restore.cluster.verify import VERIFYING
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.restore.plan import planning
from bkctl.restore.tidb.complete_tables import TableCompleter
from bkctl.restore.tidb.load_methods import LoadMethods
from bkctl.restore.tidb.loading.load import LAYOUT, TableLoader
from bkctl.restore.tidb.loading.soundness import is_sound
from bkctl.restore.tidb.loading.verify import TableVerifier
from bkctl.restore.tidb.model import (
    ADMIN_CHECK,
    COMPARISON,
    Orphans,
    RestoredTable,
    TablesRequest,
    TablesResult,
)
from bkctl.restore.tidb.objects.backed_up_tables import KnownSizes, TableSize, physical_ids
from bkctl.restore.tidb.objects.create_tables import has_other_tables
from bkctl.restore.tidb.objects.next_ids import find_low_counters
from bkctl.restore.tidb.objects.publish_tables import describe_lost_checks
from bkctl.restore.tidb.objects.references import (
    Reference,
    count_orphans,
    find_live_children,
    references_to_live_parents,
)
from bkctl.restore.tidb.objects.select_tables import ALL_BUT_SYSTEM, ChosenTable
from bkctl.restore.tidb.resume import UnloadedTable, load_remaining
from bkctl.restore.tidb.session import sql_phase
from bkctl.restore.tidb.settings.set_statistics import set_statistics
from bkctl.restore.tidb.settings.settings_sql import SettingsSql
from bkctl.restore.tidb.settings.ttl import enable_ttl, set_ttl
from bkctl.restore.tidb.steps.check import Checked, check, check_definitions, load_methods
from bkctl.restore.tidb.steps.create import create, read_created
from bkctl.restore.tidb.steps.job import Job, choose
from bkctl.tidb.rewrite.rename_rules import TableName, shown_name
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.ingest_record import IngestRecord
from bkctl.tidb.schema.restore_marks import LoadedTables
from bkctl.tidb.schema.table_info import PUBLIC, Table
from bkctl.tidb.table_filter import TableFilter
from bkctl.user_data import private, unmarked
from bkctl.verdict.notice import Notify, routine

OPTIONAL_STEP_SECONDS = 60.0
"""How long all tables together wait for ANALYZE, and how long for each kind of count."""


class _Done(Struct, frozen=True):
    """What the steps from the load on have found, with the `methods` for the last subscribers.

    A table with one of the `problems` keeps its temporary name. `changed` is left to the user.
    """

    methods: LoadMethods
    problems: Mapping[TableName, str] = {}
    pairs_read: int | None = None
    check_seconds: float = 0.0
    changed: Sequence[str] = ()
    orphans: Sequence[Orphans] = ()
    ttl_errors: Mapping[TableName, str] = {}
    sizes: Mapping[TableName, TableSize] = {}
    compared: Collection[TableName] = ()
    exact_copies: Collection[TableName] = ()


def plan_tables(request: TablesRequest) -> TablesResult:
    """Return the result of a dry run of `restore_tables`, without changing the cluster."""
    started_at = request.into.what.started_at()
    with ExitStack() as stack:
        _, plan = stack.enter_context(planning(request.into.what))
        if plan.findings:
            return TablesResult(plan, findings=plan.findings)
        stack.enter_context(advising_skip_damaged(is_set=request.into.what.skips_damaged))
        checked = check(choose(request, plan, stack, None), stack)
        return _result(checked, _Done(checked.methods, sizes=_estimate(checked.job)), started_at)


def check_tables(preview: TablesRequest, *, dry_run: bool) -> None:
    """Raise the errors of `restore_tables` that a log's changes to rows cannot resolve.

    `preview` selects a backup without these changes. Warnings are left to the restore.
    """
    with planning(preview.into.what) as (_, plan), ExitStack() as stack:
        if not plan.findings:
            warn = None if dry_run else lambda message: None
            check_definitions(choose(preview, plan, stack, warn), is_preview=True)


def restore_tables(
    request: TablesRequest, warn: Notify, advance: Advance = lambda progress: None
) -> TablesResult:
    """Restore the selected tables into a running TiDB, and return the outcome for each table.

    Raise UsageError with the cluster unchanged, or ClusterError if the cluster rejects the data. In
    that case `warn` receives advice on resuming the restore, or removing the incomplete tables.
    """
    started_at = request.into.what.started_at()
    # Fork the workers before any connection or thread exists.
    with ExitStack() as stack:
        pool = stack.enter_context(local_pool(request.into))
        _, plan = stack.enter_context(planning(request.into.what))
        if plan.findings:
            return TablesResult(plan, findings=plan.findings)
        stack.enter_context(advising_skip_damaged(is_set=request.into.what.skips_damaged))
        checked = check(choose(request, plan, stack, warn), stack)
        return _result(checked, _restore(checked, pool, advance), started_at)


def _estimate(job: Job) -> dict[TableName, TableSize]:
    """Estimate each table's row count and size from backupmeta, for a dry run's report.

    Tables whose size cannot be derived from backupmeta get no estimate.
    """
    known = KnownSizes(job.plan)
    sizes = ((e.new_name, known.of(e.source_ids)) for e in job.tables.remaining if e.has_rows)
    return {name: size for name, size in sizes if size is not None}


def _restore(checked: Checked, pool: WorkerPool, advance: Advance) -> _Done:
    """Create the tables, load them, and rename those that pass TiDB's checks."""
    job, into = checked.job, checked.job.request.into
    try:
        checked.fence.expire("the earlier run's workers")
        created, unloaded = create(checked)
        loaded = _load(checked, created, unloaded, pool, advance)
        done = _publish(checked, created, _complete(checked, created, loaded))
    except BaseException as e:
        if job.checkpoint.state is not None:
            warn_of_stopped_stores(into.pd, into.tls, job.warn, e)
            job.warn(f"the restore did not finish; {job.advice()}")
        raise
    if done.problems:
        job.warn(
            "not all tables passed the checks. --resume checks them again, and loads those "
            f"again that you drop first; {job.advice()}"
        )
    else:
        job.checkpoint.finish()
    records = ((e.new_name, job.records[e.new_name]) for e in job.tables.remaining if e.has_rows)
    return replace(done, sizes={name: TableSize(e.rows, e.size) for name, e in records})


def _load(
    checked: Checked,
    created: dict[TableName, Table],
    unloaded: Sequence[UnloadedTable],
    pool: WorkerPool,
    advance: Advance,
) -> _Done:
    """Load the rows and indexes, and compare them with the backup."""
    job, into, permit = checked.job, checked.job.request.into, checked.job.checkpoint.permit
    if job.tables.in_place:  # No temporary name shows that they are being loaded.
        _mark_as_loaded(checked, created, is_finished=False)
    is_in_use = has_other_tables(job.pd, {each.id for each in job.records.values()})
    workers = checked.hosts or LocalWork(into, pool, job.pd.cluster_id, LAYOUT, permit, is_in_use)
    verifier = _verifier(job, created)
    loader = TableLoader(
        into, job.plan, job.stores, workers, job.warn, advance, checked.space, verifier
    )
    job.log.begin(created, job.checkpoint)
    load_remaining(loader, unloaded, job.borders, job.checkpoint, job.log)
    job.log.finish(created, job.checkpoint)
    if verifier is None:
        return _Done(checked.methods)
    job.warn(routine(f"the tables are loaded; {VERIFYING}"))
    verifier.run(workers, job.borders, advance)
    done = _Done(checked.methods, verifier.problems, verifier.pairs)
    return replace(done, compared=verifier.tables, exact_copies=verifier.exact_copies)


def _verifier(job: Job, created: dict[TableName, Table]) -> TableVerifier | None:
    """Return a verifier for the tables that the request selects in the backup, or None."""
    what, plan, is_asked = job.request.into.what, job.plan, job.request.into.read_back
    if is_asked is False:
        return None
    loaded = {each.new_name for each in job.tables.with_rows}
    for name in () if is_asked else loaded & job.tables.in_place:
        loaded.remove(name)
        note = "it was not compared with the backup, because clients could write to it"
        job.source.notes[name].append(routine(note))
    published = job.tables.published
    if finished := sum(e.has_rows and e.new_name in published for e in job.tables.remaining):
        skipped = f"{finished:,} of the tables"
        job.notes.append(
            routine(f"the verification skips {skipped}, which an earlier run finished")
        )
    if not (loaded or is_asked):
        return None
    if [each.name for each in plan.loaded.backups] != [each.name for each in plan.chain]:
        raise DamagedBackupError("cannot verify: the restore skips a backup of the chain")
    verifier = TableVerifier(what, plan.loaded)
    excluded = NO_KEYS if what.tables else plan.loaded.coverage.excluded
    wanted = what.tables or TableFilter.parse(ALL_BUT_SYSTEM)
    for info in ChainReader(plan.schemas, what.backup.cipher).tables(wanted):
        name = job.request.renames.of(info.database.name, info.name)
        if info.problem or info.document.get("state") != PUBLIC or is_excluded(info, excluded):
            continue
        if name not in job.records:
            raise DamagedBackupError(
                f"cannot verify: the restore lacks table {private(info.full_name)}"
            )
        if name in loaded:
            verifier.add(name, info, created[name], job.records[name].rebuilt)
    return verifier


def _complete(checked: Checked, created: dict[TableName, Table], loaded: _Done) -> _Done:
    """Have TiDB complete and check the loaded tables. Failures are recorded per table."""
    job, problems = checked.job, dict(loaded.problems)
    verifies = job.request.into.read_back is not False
    completer = TableCompleter(
        job.sql,
        job.tables,
        job.checkpoint,
        checked.methods.is_replicated,
        to_check=_tables_to_check(job, loaded.exact_copies) if verifies else (),
        counts_rows=checked.earlier.continues and not verifies,
    )
    with sql_phase("looking for foreign keys that refer to the restored tables"):
        children = find_live_children(job.pd, job.tables.remaining)
    for each in job.tables.with_rows:
        name, doubted = each.new_name, job.source.has_doubted_counters(each)
        if name in problems:
            continue
        own = [reference for reference in children if reference.parent == name]
        with sql_phase(f"TiDB is checking {each.display_name} and its indexes"):
            problem = completer.complete(each, job.records[name], created[name], doubted, own)
        if problem:
            problems[name] = problem
        elif name in completer.counters and name not in job.tables.replaced:
            _note_next_id(job, each, completer.counters[name])
    completed = read_created(job)
    for name, found in completed.items():
        if physical_ids(found) != physical_ids(created[name]):
            problems[name] = "another client has truncated or replaced the table"
    _set_statistics(job, completed, problems)
    orphans = [] if checked.publisher.counts_orphans_last else _orphans(job, children, problems)
    for name, found in completed.items():
        if low := list(find_low_counters(completer.counters.get(name, found), found)):
            problems.setdefault(name, "; ".join(low))
    methods, seconds = _check_renames(checked, problems), completer.check_seconds
    covered = {COMPARISON: loaded.compared, ADMIN_CHECK: completer.checked}
    with job.checkpoint.changing():
        for name in (each.new_name for each in job.tables.with_rows):
            job.records[name].checks = tuple(e for e, own in covered.items() if name in own)
    return _Done(methods, problems, loaded.pairs_read, seconds, completer.changed, orphans)


def _tables_to_check(job: Job, exact_copies: Collection[TableName]) -> set[TableName]:
    """Return the tables in which ADMIN CHECK TABLE can find more than the comparison has."""
    is_trusted = not job.request.into.read_back and is_sound(job.request.into.what, job.plan)
    return {
        each.new_name
        for each in job.tables.with_rows
        if not (is_trusted and each.new_name in exact_copies and job.source.is_whole(each))
    }


def _note_next_id(job: Job, each: ChosenTable, table: Table) -> None:
    """State the assumption about the IDs that this cluster gave out after the backup."""
    is_replacement = job.plan.chain[-1].facts.cluster_id == job.pd.cluster_id
    has_ids = table.auto_random_bits or table.auto_increment_column is not None
    if is_replacement and has_ids and not each.is_copy:
        next_id = table.auto_rand_id if table.auto_random_bits else table.auto_inc_id
        notes = job.tables.notes[each.new_name]
        note = routine(
            f"its ID counter continues at {private(max(next_id, 1))}; raise it if tables "
            "without a foreign key, or other systems, still have later IDs"
        )
        notes.append(note)
        with job.checkpoint.changing():
            job.records[each.new_name].keep_notes(notes)


def _set_statistics(
    job: Job, completed: dict[TableName, Table], failed: Collection[TableName]
) -> None:
    """Give the tables statistics. `completed` has the new IDs of rebuilt indexes."""
    finished = {
        each.new_name: (completed[each.new_name], job.records[each.new_name])
        for each in job.tables.with_rows
        if each.new_name not in failed and not each.table.temp_table_type
    }
    tso, seconds = job.pd.tso, OPTIONAL_STEP_SECONDS
    set_statistics(job.sql, job.source, job.tables, finished, tso, seconds)


def _orphans(job: Job, children: list[Reference], failed: Collection[TableName]) -> list[Orphans]:
    deadline, found = time.monotonic() + OPTIONAL_STEP_SECONDS, []
    for each in (*children, *references_to_live_parents(job.tables)):
        if each.child not in failed and each.parent not in failed:
            with sql_phase(f"TiDB is counting the orphan rows of {shown_name(each.child)}"):
                found.append(count_orphans(job.sql, each, job.tables, deadline))
    return found


def _check_renames(checked: Checked, problems: dict[TableName, str]) -> LoadMethods:
    """Prevent the renaming of tables if it would break a changefeed created during the load."""
    methods = load_methods(checked.job)
    for each in checked.job.tables.with_rows:
        if feed := methods.obstacle_to_rename(each):
            problem = f"{feed} is new or has changed, and would not follow a RENAME TABLE"
            problems.setdefault(each.new_name, problem)
    checked.publisher.hold_back(methods.subscribers.feeds, problems)
    return methods


def _record_logged(job: Job, created: dict[TableName, Table]) -> None:
    """Write a marker that tells log backup readers which tables were loaded in transactions."""
    logged = (table for name, table in created.items() if job.records[name].is_logged)
    if ids := tuple(each for table in logged for each in physical_ids(table)):
        record = IngestRecord(job.pd.tso(), ids, is_logged=True)
        for value in (record.value, None):
            write_marker(job.stores, record.key, value)


def _mark_as_loaded(
    checked: Checked, created: dict[TableName, Table], *, is_finished: bool
) -> None:
    """Record in the cluster that the tables' rows are not changes that `undo` may revert."""
    job, refreshed = checked.job, checked.publisher.refreshed_cluster
    if ids := tuple(created[each.new_name].id for each in job.tables.with_rows):
        record = LoadedTables(job.pd.tso(), job.plan.end_ts, ids, is_finished, refreshed)
        write_marker(job.stores, *record.pair)


def _publish(checked: Checked, created: dict[TableName, Table], done: _Done) -> _Done:
    """Give the tables that have passed their final names, foreign keys and TTL."""
    job, tables, passed = checked.job, checked.job.tables, checked.job.passed(done.problems)
    _record_logged(job, created)
    _mark_as_loaded(checked, created, is_finished=True)
    job.lost.plan(tables, passed, OPTIONAL_STEP_SECONDS)
    interrupts.settle()
    finished = [each for each in passed if each.new_name not in tables.published]
    is_replicated = any(done.methods.is_replicated(each) for each in finished if each.has_rows)
    changed = [*done.changed, *checked.publisher.publish(finished, is_replicated=is_replicated)]
    if checked.publisher.counts_orphans_last:
        children = find_live_children(job.pd, tables.remaining)
        done = replace(done, orphans=_orphans(job, children, done.problems))
    found = tables.published | created
    for each in passed:
        if each.new_name in found:
            changed += describe_lost_checks(tables, each, found[each.new_name])
    errors = {} if job.request.into.disable_ttl else enable_ttl(job.sql, passed)
    changed += (f"table {shown_name(e)}: cannot turn its TTL on: {errors[e]}" for e in errors)
    changed += tables.create_empty_databases(job.source.empty_databases)
    return replace(done, changed=changed, ttl_errors=errors)


def _result(checked: Checked, done: _Done, started_at: float) -> TablesResult:
    """Return each table's names, row count, size, notes and error, and the elapsed time."""
    job, tables, passed = checked.job, [], checked.job.passed(done.problems)
    inexact = [*job.source.problems, *checked.earlier.findings, *done.changed, *job.lost.problems]
    early = done.methods.early_warnings() if job.is_dry_run else ()
    for each in job.source.chosen:
        name = each.new_name
        problem, left_out = done.problems.get(name, ""), job.tables.left_out.get(name, "")
        size = done.sizes.get(name)
        is_off = job.request.into.disable_ttl or name in done.ttl_errors
        needs_ttl = each.had_ttl and is_off and not (problem or left_out)
        # An interrupted run may have stored the same notes.
        notes = {
            unmarked(str(note)): note for note in (*job.source.notes[name], *job.tables.notes[name])
        }
        tables.append(
            RestoredTable(
                shown_name(each.old_name),
                each.display_name,
                each.table.kind,
                size.rows if size else None,
                size.size if size else None,
                () if left_out else tuple(notes.values()),
                problem,
                shown_name(job.tables.temporary_name(each)) if problem else "",
                left_out,
                () if left_out else done.methods.written_for(each),
                private(set_ttl(quoted(*name), is_on=True)) if needs_ttl else "",
                "" if left_out else done.methods.copied_to(each),
                () if problem else job.records[name].checks,
            )
        )
        if not job.records[name].is_exact:
            inexact.append(f"table {each.display_name}: rows violate a unique index")
    before = (job.tables.replaced.get(e.new_name) for e in passed if e.had_ttl)
    return TablesResult(
        job.source.plan_with_own_gaps(),
        job.pd.cluster_id,
        tuple(tables),
        seconds=round(time.monotonic() - started_at, 3),
        check_seconds=round(done.check_seconds, 3),
        problems=tuple(inexact),
        route=checked.route,
        taken_up=checked.earlier.size,
        warnings=(*early, *done.methods.gap_warnings()),
        orphans=tuple(done.orphans),
        space=checked.estimate,
        pairs_read=done.pairs_read,
        statements=tuple(map(private, job.lost.left_sql.statements)),
        notes=tuple(job.notes),
        run_id=checked.publisher.run_id,
        bypasses_subscriber=done.methods.bypasses_subscriber(),
        left_sql=() if job.is_dry_run else _left_sql(job, tables, passed),
        replacement=checked.publisher.result(done.problems),
        stops_ttl=any(old is None or bool(old.ttl and old.ttl.enable) for old in before),
    )


def _left_sql(
    job: Job, results: list[RestoredTable], passed: list[ChosenTable]
) -> tuple[LeftSql, ...]:
    """Return all statements that the restore leaves to the user."""
    return (
        job.lost.left_sql,
        LeftSql(Phase.TTL, tuple(each.enable_ttl for each in results if each.enable_ttl)),
        *SettingsSql(job.source.settings, passed, job.store_list).parts(),
        *dict.fromkeys(e for own in job.records.values() for e in own.repairs + own.omitted),
        *job.tables.left_sql,
    )
