"""Restores tables from a backup into a running TiDB cluster, alongside its existing tables.

1. choose    select tables by their names at the backup timestamp, and apply the rename rules
2. check     check that the API version and collation setting match, and that the names are free;
             find out what can be kept of an earlier run, and what the cluster's subscribers need
3. create    create the tables in TiDB under temporary names, and read their new IDs from TiKV
4. load      rewrite rows and indexes with the new IDs, and ingest or insert them
5. verify    compare each loaded range with the backup, unless clients may have written to it
6. finish    have TiDB check the indexes, set the statistics, and rename the tables;
             --replace swaps them with the existing ones

Indexes that may disagree with the rows of a damaged backup are not loaded; TiDB builds them. It
also rebuilds a global index whose entries turn out to name the wrong partitions.

A table that cannot be restored is reported and skipped, and does not stop the others. A slice that
a resumed restore ingests again gets a second, equal version of its keys, which GC removes.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from functools import cached_property

from bkctl.clients.health.blocked_stores import check_stores
from bkctl.clients.kv.one_phase import write_marker
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import Advice, DamagedBackupError, UsageError
from bkctl.keys import NO_KEYS
from bkctl.maintain.fetch.progress import Advance
from bkctl.process import interrupts
from bkctl.process.workers.pool import WorkerPool
from bkctl.remote.read_place import ReadPlace
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.lost_keys import advising_skip_damaged
from bkctl.repository.read.table_key_ranges import is_excluded
from bkctl.restore.cluster.advice import how_to_resume, selection_of, warn_of_stopped_stores
from bkctl.restore.cluster.checkpoint import CheckpointSubject, open_checkpoint
from bkctl.restore.cluster.checks.ingest_hazards import find_ingest_bug, find_unlisted
from bkctl.restore.cluster.checks.preflight import (
    check_layout,
    choose_split_keys,
    warn_of_unknown_release,
)
from bkctl.restore.cluster.checks.space import Space
from bkctl.restore.cluster.checks.subscribers import find_subscribers
from bkctl.restore.cluster.jobs.fencing import Fence
from bkctl.restore.cluster.jobs.hosts import HostWork, choose_route
from bkctl.restore.cluster.jobs.workers import LocalWork, local_pool
from bkctl.restore.cluster.verify import VERIFYING
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.restore.plan import RestorePlan, planning
from bkctl.restore.tidb.complete_tables import TableCompleter
from bkctl.restore.tidb.flashback import find_flashbacks
from bkctl.restore.tidb.load_methods import LoadMethods
from bkctl.restore.tidb.loading.load import LAYOUT, TableLoader
from bkctl.restore.tidb.loading.log_copies import LogCopies
from bkctl.restore.tidb.loading.verify import TableVerifier
from bkctl.restore.tidb.lost_rows import LostRows
from bkctl.restore.tidb.model import Orphans, RestoredTable, TablesRequest, TablesResult
from bkctl.restore.tidb.objects.backed_up_tables import (
    BackedUpTables,
    KnownSizes,
    TableSize,
    physical_ids,
)
from bkctl.restore.tidb.objects.check_constraints import require_checks
from bkctl.restore.tidb.objects.create_tables import (
    NewTables,
    folded,
    has_other_tables,
    read_tables,
)
from bkctl.restore.tidb.objects.next_ids import find_low_counters
from bkctl.restore.tidb.objects.privileges import check_grants
from bkctl.restore.tidb.objects.publish_tables import describe_lost_checks, publish
from bkctl.restore.tidb.objects.references import (
    Reference,
    count_orphans,
    find_live_children,
    references_to_live_parents,
)
from bkctl.restore.tidb.objects.select_tables import ALL_BUT_SYSTEM, ChosenTable
from bkctl.restore.tidb.progress import (
    Progress,
    Slicing,
    Stage,
    TableProgress,
    definition_digest,
    json_digest,
    restore_digest,
)
from bkctl.restore.tidb.replacing.replace_tables import Replacer
from bkctl.restore.tidb.replacing.run_lease import showing_life
from bkctl.restore.tidb.resume import ResumeInspector, UnloadedTable, adopt_objects, load_remaining
from bkctl.restore.tidb.session import RestoreSession, sql_phase
from bkctl.restore.tidb.settings.set_statistics import set_statistics
from bkctl.restore.tidb.settings.settings_sql import SettingsSql
from bkctl.restore.tidb.settings.ttl import enable_ttl, set_ttl
from bkctl.restore.tidb.taken_names import taken_names_error
from bkctl.tidb.rewrite.compare_created import differences, losses
from bkctl.tidb.rewrite.id_mapping import describe_reordering, indexes_to_rebuild
from bkctl.tidb.rewrite.rename_rules import TableName, shown_name
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.ingest_record import IngestRecord
from bkctl.tidb.schema.restore_marks import LoadedTables
from bkctl.tidb.schema.table_info import PUBLIC, Table
from bkctl.tidb.table_filter import TableFilter
from bkctl.user_data import private, unmarked
from bkctl.verdict.decision import is_doubt
from bkctl.verdict.notice import Message, Notify, routine

OPTIONAL_STEP_SECONDS = 60.0
"""How long all tables together wait for ANALYZE, and how long for each kind of count."""


def plan_tables(request: TablesRequest) -> TablesResult:
    """Return the result of a dry run of `restore_tables`, without changing the cluster."""
    started_at = request.into.what.started_at()
    with ExitStack() as stack:
        _, plan = stack.enter_context(planning(request.into.what))
        if plan.findings:
            return TablesResult(plan, findings=plan.findings)
        stack.enter_context(advising_skip_damaged(is_set=request.into.what.skips_damaged))
        run = _TableRestore(request, plan, stack, None)
        run.check()
        run.estimate()
        return run.result(started_at)


def check_tables(preview: TablesRequest, *, dry_run: bool) -> None:
    """Raise the errors of `restore_tables` that a log's changes to rows cannot resolve.

    `preview` selects a backup without these changes. Warnings are left to the restore.
    """
    with planning(preview.into.what) as (_, plan), ExitStack() as stack:
        if not plan.findings:
            warn = None if dry_run else lambda message: None
            _TableRestore(preview, plan, stack, warn).check_definitions(is_preview=True)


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
        run = _TableRestore(request, plan, stack, warn)
        run.check()
        run.restore(pool, advance)
        return run.result(started_at)


class _TableRestore:
    """Takes the selected tables through the steps of a restore, and records their progress."""

    def __init__(
        self, request: TablesRequest, plan: RestorePlan, stack: ExitStack, warn: Notify | None
    ) -> None:
        """Connect to the cluster, and open the checkpoint. `warn` is None for a dry run."""
        into = request.into
        self._request, self._plan, self._stack = request, plan, stack
        self._warn: Notify = warn or (lambda message: None)
        self._is_dry_run = warn is None
        self._source = BackedUpTables(into.what, plan, request.renames, request.empty_indexes)
        chosen = self._source.chosen
        self._pd = stack.enter_context(PdClient(into.pd, into.tls, stall_seconds=into.deadline))
        check_stores(self._pd, self._warn)
        self._stores, self._store_list = StoreClient(self._pd), self._pd.stores()
        self._sql = stack.enter_context(RestoreSession(request.sql))
        digest = restore_digest(self._pd.cluster_id, plan.end_ts, chosen)
        description = f"{selection_of(into.what, plan)} with --tidb ({len(chosen):,} selected)"
        self._checkpoint = stack.enter_context(
            open_checkpoint(
                into.checkpoint_storage,
                digest,
                CheckpointSubject(self._pd.cluster_id, description),
                Progress,
                warn,
                resumes=into.resume,
                is_optional=into.checkpoint_storage is None and not into.resume,
                cipher=into.what.backup.cipher,
            )
        )
        self._fence = Fence(self._pd, self._checkpoint, self._warn)
        self._use(self._checkpoint.state or self._new_progress())
        self._sizes: dict[TableName, TableSize] = {}
        self._problems: dict[TableName, str] = {}
        self._unloaded: list[UnloadedTable] = []
        self._ttl_errors: dict[TableName, str] = {}
        self._stale: list[ChosenTable] = []
        self._changed: list[str] = []
        self._notes: list[Message] = []
        self._caution = warn or self._notes.append
        self._lost = LostRows(request, self._pd, self._sql, plan.chain[-1].facts.cluster_id)
        self._orphans: list[Orphans] = []
        self._continues = False
        self._taken_up = 0
        self._pairs_read: int | None = None
        self._check_seconds = 0.0
        self._route = ReadPlace()
        self._hosts: HostWork | None = None
        self._replacer: Replacer | None = None

    def _new_progress(self) -> Progress:
        records = [TableProgress() for _ in self._source.chosen]
        # The first hexadecimal digit is a letter, so that no name looks like one with a date.
        stamp = self._pd.tso() >> 18 | 0xA00000
        new = Progress(stamp, self._request.into.region_size, records, has_json_digests=True)
        if old := self._checkpoint.state:  # br deletes only the files of finished records.
            new.log_record, new.log_task = old.log_record, old.log_task
        return new

    def _use(self, progress: Progress) -> None:
        chosen = self._source.chosen
        self._progress = progress
        self._records = dict(zip((e.new_name for e in chosen), progress.tables, strict=True))
        self._tables = NewTables(self._sql, chosen, progress.stamp)
        self._tables.in_place = {name for name, e in self._records.items() if e.is_in_place}
        self._log = LogCopies(self._request, self._stores, progress, self._records)

    def _find_subscribers(self) -> None:
        found = find_subscribers(self._pd)
        general = *find_unlisted(self._request.into, found), *find_ingest_bug(self._pd)
        self._methods = LoadMethods(found, self._tables, self._records, general, self._log)

    @cached_property
    def _borders(self) -> list[bytes]:
        return choose_split_keys(self._plan, self._progress.region_size)

    @cached_property
    def _digests(self) -> dict[TableName, str]:
        return self._source.digests()

    def _slicing(self, each: ChosenTable, created: Table) -> Slicing:
        return Slicing(self._source.loaded_parts(each, created), self._borders)

    def check_definitions(self, *, is_preview: bool = False) -> None:
        """Raise UsageError unless the selected tables can be created in the cluster.

        If the backup `is_preview`, an earlier run's rows are not compared with it.
        """
        into = self._request.into
        check_layout(self._pd, LAYOUT)
        if tell := self._request.on_flashbacks:
            source = self._plan.chain[-1].facts.cluster_id
            tell(find_flashbacks(self._pd, self._sql, self._source.chosen, source))
        warn_of_unknown_release(self._pd, self._caution)
        self._check_any_remains()
        self._source.check_covered()
        found = self._sql.rows(
            "SELECT variable_value FROM mysql.tidb WHERE variable_name = 'new_collation_enabled'"
        )
        self._source.check_collations(in_cluster=bool(found) and str(found[0][0]).lower() == "true")
        self._tables.check_privileges(self._caution)
        check_grants(self._sql, self._tables, self._caution)
        is_all = into.what.tables is None or into.what.tables.texts[0] == "*.*"
        omits_users = is_all and not self._request.has_accounts
        self._notes += self._source.describe_omissions(with_users=omits_users)
        warn_of_stopped_stores(into.pd, into.tls, self._warn)
        if self._checkpoint.state is not None:
            self._take_over(is_preview=is_preview)
        elif into.resume:
            raise self._checkpoint.missing_error()
        if self._request.replaces:
            self._plan_replacement()
        elif taken := self._tables.taken():
            raise taken_names_error(self._request, self._tables, taken, self._lost.lost_ids(taken))
        require_checks(self._sql, self._tables, into.what.verdict, self._caution)

    def _plan_replacement(self) -> None:
        tables, progress = self._tables, self._progress
        source = self._source.reader.newest[1].cluster_id or self._plan.chain[-1].facts.cluster_id
        self._replacer = Replacer(
            self._request, self._pd, self._sql, tables, progress, source, self._plan.successors
        )
        self._keep_old_if_in_doubt(self._replacer)
        self._replacer.check()
        check_grants(self._sql, tables, lambda message: None, self._replacer.live_children())

    def _keep_old_if_in_doubt(self, replacer: Replacer) -> None:
        source, notices = self._source, self._request.into.what.verdict.notices
        if (
            source.problems
            or source.plan_with_own_gaps().is_inexact
            or any(map(is_doubt, notices))
            or not all(map(source.is_whole, self._tables.remaining))
        ):
            replacer.keep_because("the restored data may be incomplete")
        if any(each.findings or not each.is_exact for each in self._records.values()):
            replacer.keep_because("not all checks of the restored tables have passed")

    def check(self) -> None:
        """Raise UsageError unless the selected tables can be restored into the cluster."""
        into = self._request.into
        self.check_definitions()
        self._find_subscribers()
        if self._replacer is not None:
            self._replacer.check_feeds(self._methods.subscribers.feeds)
        if self._replacer is not None and not self._is_dry_run:
            self._replacer.check_alone(self._warn)
            self._stack.enter_context(showing_life(self._pd, self._progress.stamp))
        self._methods.choose(
            self._source, into.what.verdict, self._caution, is_dry_run=self._is_dry_run
        )
        self._check_any_remains()
        self._check_space()
        for message in (*self._methods.early_warnings(), *self._methods.gap_warnings()):
            self._warn(message)
        self._route, self._hosts = choose_route(
            into, self._plan, self._stores, LAYOUT, self._fence, self._warn, self._log.keep_hosts
        )

    def _check_space(self) -> None:
        source = self._source
        plain = {name: size for own in source.file_sizes().values() for name, size in own.items()}
        left = max(0.0, 1 - self._taken_up / max(1, sum(plain.values())))
        logged = {name for name, record in self._records.items() if record.is_logged}
        self._space = Space(self._request.into, self._stores, is_in_use=True)
        self._estimate = self._space.check(
            int(source.stored_size(logged) * left),
            lambda: int(source.least_size() * left),
            self._caution,
        )

    def _check_any_remains(self) -> None:
        """Raise UsageError, with each table's reason, if no selected table can be restored."""
        if self._tables.left_out and not self._tables.remaining:
            reasons = self._tables.left_out.items()
            raise UsageError(
                "; ".join(
                    f"cannot restore table {shown_name(name)}: {why}" for name, why in reasons
                )
            )

    def _take_over(self, *, is_preview: bool) -> None:
        """Find an earlier run's tables in the cluster, and decide which of them to keep."""
        tables = self._tables
        names = [name for e in tables.remaining for name in (e.new_name, tables.temporary_name(e))]
        if not (self._is_dry_run or is_preview):
            self._sql.wait_for_jobs({folded(name) for name in names}, self._warn)
        found = read_tables(self._pd, names)
        adopt_objects(tables, self._records, found)
        tables.adopt_databases([tables.chosen[at].new_name[0] for at in self._progress.databases])
        if not self._progress.has_json_digests:
            self._start_again()
            return
        complete = (e for e in tables.remaining if tables.has(e) or e.new_name in tables.published)
        tables.keep(
            e.new_name for e in complete if self._records[e.new_name].stage is Stage.PUBLISHED
        )
        resumes = self._request.into.resume
        if not resumes and (
            tables.published or any(tables.has(e) and not e.has_rows for e in tables.remaining)
        ):
            if not self._request.replaces:
                raise UsageError(f"an earlier run of this restore did not finish; {self._advice()}")
            self._use(self._new_progress())  # What it has finished is replaced again.
            return
        if not self._request.replaces and any(self._records[e].old_id for e in tables.published):
            refusal = UsageError("cannot resume: the earlier run has begun to replace tables")
            rows = "the tables that the earlier run was told to replace"
            raise refusal.advising(Advice("To finish that", {"replace": True}, destroys=rows))
        if is_preview:
            return
        if resumes:
            self._inspect(found)
        elif tables.has_unfinished:
            self._inspect(found)
            self._warn(
                routine("an earlier run of this restore did not finish; this one continues it")
            )
        else:
            self._use(self._new_progress())

    def _start_again(self) -> None:
        """Replace an earlier release's progress; raise UsageError while its tables are left."""
        problem = "an earlier release of bkctl began this restore, so it cannot be resumed"
        if self._tables.has_unfinished:
            raise UsageError(
                f"{problem}. Save any rows that clients have written to its unfinished tables, "
                f"drop those with: {private('; '.join(self._tables.removal))}. Then start again, "
                "without --resume"
            )
        if self._request.into.resume:
            raise UsageError(f"{problem}. To start again, omit --resume")
        self._use(self._new_progress())

    def _inspect(self, found: dict[TableName, Table]) -> None:
        """Decide which tables of an interrupted restore to keep, and which to load again.

        `found` has their schemas in the cluster. A table that another client has changed is marked
        to be dropped only with `--resume`; otherwise UsageError is raised.
        """
        tables, resumes = self._tables, self._request.into.resume
        inspector = ResumeInspector(
            tables, self._stores, self._digests, self._slicing, resumes=resumes
        )
        self._continues = True
        for each in tables.unpublished:
            name, record = tables.temporary_name(each), self._records[each.new_name]
            if each.table.view is not None:
                continue
            reason = inspector.obstacle(each, record, found.get(name) if tables.has(each) else None)
            if reason is not None and record.is_in_place and tables.has(each):
                raise UsageError(
                    f"cannot continue with {each.display_name}, which an earlier run has loaded in "
                    f"part: it {reason or 'differs from the selected backup'}. Save the rows that "
                    f"you need, run DROP TABLE {private(quoted(*name))}, and repeat this command"
                )
            if reason and tables.has(each) and not resumes:
                raise UsageError(
                    f"an earlier run of this restore did not finish, and {shown_name(name)} "
                    f"{reason} since, so it must be dropped and loaded again; {self._advice()}"
                )
            if reason is not None:
                self._stale.append(each)
                tables.in_place.discard(each.new_name)
                self._records[each.new_name] = TableProgress()
            if reason:
                again = f"{shown_name(name)} {reason}, so {each.display_name} is loaded again"
                self._warn(routine(again))
        self._progress.tables = list(self._records.values())
        for name, record in self._records.items():
            tables.notes[name] += map(private, record.notes)
            self._taken_up += record.size
            if name in tables.published:
                self._changed += map(private, record.findings)

    def estimate(self) -> None:
        """Estimate each table's row count and size from backupmeta, for a dry run's report.

        Tables whose size cannot be derived from backupmeta get no estimate.
        """
        known = KnownSizes(self._plan)
        for each in self._tables.remaining:
            if each.has_rows and (size := known.of(each.source_ids)) is not None:
                self._sizes[each.new_name] = size

    def restore(self, pool: WorkerPool, advance: Advance) -> None:
        """Create the tables, load them, and rename those that pass TiDB's checks."""
        into = self._request.into
        try:
            self._fence.expire("the earlier run's workers")
            self._begin()
            created = self._create()
            if self._tables.in_place:  # No temporary name shows that they are being loaded.
                self._mark_as_loaded(created, is_finished=False)
            permit = self._checkpoint.permit
            is_in_use = has_other_tables(self._pd, {each.id for each in self._records.values()})
            workers = self._hosts or LocalWork(
                into, pool, self._pd.cluster_id, LAYOUT, permit, is_in_use
            )
            verifier = self._verifier(created)
            loader = TableLoader(
                into, self._plan, self._stores, workers, self._warn, advance, self._space, verifier
            )
            self._log.begin(created, self._checkpoint)
            load_remaining(loader, self._unloaded, self._borders, self._checkpoint, self._log)
            self._log.finish(created, self._checkpoint)
            if verifier is not None:
                self._warn(routine(f"the tables are loaded; {VERIFYING}"))
                verifier.run(workers, self._borders, advance)
                self._problems |= verifier.problems
                self._pairs_read = verifier.pairs
            self._complete_tables(created)
            self._check_renames()
            self._record_logged(created)
            self._mark_as_loaded(created, is_finished=True)
            self._lost.plan(self._tables, self._passed, OPTIONAL_STEP_SECONDS)
            interrupts.settle()
            self._publish(created)
        except BaseException as e:
            if self._checkpoint.state is not None:
                warn_of_stopped_stores(into.pd, into.tls, self._warn, e)
                self._warn(f"the restore did not finish; {self._advice()}")
            raise
        for each in self._tables.remaining:
            if each.has_rows:
                record = self._records[each.new_name]
                self._sizes[each.new_name] = TableSize(record.rows, record.size)
        if self._problems:
            self._warn(
                "not all tables passed the checks. --resume checks them again, and loads those "
                f"again that you drop first; {self._advice()}"
            )
        else:
            self._checkpoint.finish()

    def _verifier(self, created: dict[TableName, Table]) -> TableVerifier | None:
        """Return a verifier for the tables that the request selects in the backup, or None."""
        what, plan, is_asked = self._request.into.what, self._plan, self._request.into.read_back
        if is_asked is False:
            return None
        loaded = {each.new_name for each in self._tables.with_rows}
        for name in () if is_asked else loaded & self._tables.in_place:
            loaded.remove(name)
            note = "it was not compared with the backup, because clients could write to it"
            self._source.notes[name].append(routine(note))
        published = self._tables.published
        if finished := sum(e.has_rows and e.new_name in published for e in self._tables.remaining):
            skipped = f"{finished:,} of the tables"
            self._notes.append(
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
            name = self._request.renames.of(info.database.name, info.name)
            if info.problem or info.document.get("state") != PUBLIC or is_excluded(info, excluded):
                continue
            if name not in self._records:
                raise DamagedBackupError(
                    f"cannot verify: the restore lacks table {private(info.full_name)}"
                )
            if name in loaded:
                verifier.add(name, info, created[name], self._records[name].rebuilt)
        return verifier

    def _advice(self) -> str:
        """Return advice on how to resume the restore, and how to abandon it."""
        advice = ["it cannot be resumed"]
        if self._checkpoint.is_kept:
            advice = [f"to continue, {how_to_resume(self._request.into.what, self._plan)}"]
        if removal := "; ".join(self._tables.removal):
            advice.append(f"To give it up, remove its incomplete objects with: {private(removal)}")
        elif self._tables.has_complete:
            advice.append(
                "The tables are complete, but some may still have a temporary name "
                "(*_restoring_*) or lack their foreign keys"
            )
        return ". ".join(advice)

    def _begin(self) -> None:
        """Record the temporary names and the databases to create, and drop unusable tables."""
        missing = set(self._tables.missing_databases())
        places = {each.new_name[0]: place for place, each in enumerate(self._tables.chosen)}
        databases = {*self._progress.databases, *(places[name] for name in missing)}
        self._progress.databases = sorted(databases)
        self._checkpoint.begin(self._progress)
        for each in self._stale:
            self._tables.discard(each)
        if self._replacer is not None:
            self._replacer.clean_up(self._warn)

    def _create(self) -> dict[TableName, Table]:
        """Create the missing tables, and return the definitions of all unfinished ones.

        If no table can be restored, drop what was created and raise UsageError.
        """
        tables = self._tables
        new = {each.new_name for each in tables.create()}
        try:
            created = self._read_created()
            for each in tables.unpublished:
                if each.new_name in new:
                    self._accept(each, created[each.new_name])
                elif each.table.sequence is not None:
                    self._records[each.new_name].id = created[each.new_name].id
            self._check_any_remains()
            for each in tables.with_rows:
                record, table = self._records[each.new_name], created[each.new_name]
                if record.stage < Stage.LOADED:
                    unmoved = *indexes_to_rebuild(each.table, table), *self._source.unreliable(each)
                    record.rebuilt = tuple(sorted({index.id for index in unmoved}))
                    parts, notes = (
                        self._source.loaded_parts(each, table),
                        tables.notes[each.new_name],
                    )
                    notes += describe_reordering(each.table, table)
                    self._unloaded.append(UnloadedTable(each, table, parts, record, notes))
        except UsageError:
            if not self._continues:
                tables.drop()
                self._checkpoint.finish()
            raise
        self._checkpoint.save()
        return created

    def _accept(self, each: ChosenTable, created: Table) -> None:
        """Record a new table, or leave it out if the backup's data cannot be loaded into it."""
        compare = differences if each.has_rows else find_low_counters
        if problems := "; ".join(compare(each.table, created)):
            self._tables.leave_out(
                each,
                f"TiDB creates it differently from the definition in the backup ({problems}); "
                "restore it into a TiDB with the version and settings of the source cluster",
            )
            return
        record, notes = self._records[each.new_name], self._tables.notes[each.new_name]
        record.stage, record.id = Stage.CREATED, created.id
        if each.has_rows:
            notes += [f"{what} was not restored" for what in losses(each.table, created)]
            record.last_index_id = max((index.id for index in created.indexes), default=0)
            record.source = self._digests[each.new_name]
            record.definition = definition_digest(created)
            record.keep_notes(notes)

    def _read_created(self) -> dict[TableName, Table]:
        """Return the definitions of the unfinished tables and sequences, by their final names."""
        tables = self._tables
        names = {tables.temporary_name(e): e.new_name for e in tables.unpublished if tables.has(e)}
        found = read_tables(self._pd, names)
        for name in names.keys() - found.keys():
            raise UsageError(
                f"{self._request.sql} created {shown_name(name)}, but the cluster at "
                f"{self._request.into.pd} has no such table. Make sure that --tidb and --pd "
                "refer to the same cluster"
            )
        return {names[name]: table for name, table in found.items()}

    def _complete_tables(self, created: dict[TableName, Table]) -> None:
        """Have TiDB complete and check the loaded tables. Failures are recorded per table."""
        verifies = self._request.into.read_back is not False
        completer = TableCompleter(
            self._sql,
            self._tables,
            self._checkpoint,
            self._methods.is_replicated,
            checks_indexes=verifies,
            counts_rows=self._continues and not verifies,
        )
        with sql_phase("looking for foreign keys that refer to the restored tables"):
            children = find_live_children(self._pd, self._tables.remaining)
        for each in self._tables.with_rows:
            name, doubted = each.new_name, self._source.has_doubted_counters(each)
            if name in self._problems:
                continue
            own = [reference for reference in children if reference.parent == name]
            with sql_phase(f"TiDB is checking {each.display_name} and its indexes"):
                problem = completer.complete(each, self._records[name], created[name], doubted, own)
            if problem:
                self._problems[name] = problem
            elif name in completer.counters and name not in self._tables.replaced:
                self._note_next_id(each, completer.counters[name])
        completed = self._read_created()
        for name, found in completed.items():
            if physical_ids(found) != physical_ids(created[name]):
                self._problems[name] = "another client has truncated or replaced the table"
        self._set_statistics(completed)
        if self._replacer is None:
            self._count_orphans(children)
        self._check_seconds = completer.check_seconds
        self._changed += completer.changed
        for name, found in completed.items():
            if low := list(find_low_counters(completer.counters.get(name, found), found)):
                self._problems.setdefault(name, "; ".join(low))

    def _note_next_id(self, each: ChosenTable, table: Table) -> None:
        """State the assumption about the IDs that this cluster gave out after the backup."""
        is_replacement = self._plan.chain[-1].facts.cluster_id == self._pd.cluster_id
        has_ids = table.auto_random_bits or table.auto_increment_column is not None
        if is_replacement and has_ids and not each.is_copy:
            next_id = table.auto_rand_id if table.auto_random_bits else table.auto_inc_id
            notes = self._tables.notes[each.new_name]
            note = routine(
                f"its ID counter continues at {private(max(next_id, 1))}; raise it if tables "
                "without a foreign key, or other systems, still have later IDs"
            )
            notes.append(note)
            with self._checkpoint.changing():
                self._records[each.new_name].keep_notes(notes)

    def _set_statistics(self, completed: dict[TableName, Table]) -> None:
        """Give the tables statistics. `completed` has the new IDs of rebuilt indexes."""
        finished = {
            each.new_name: (completed[each.new_name], self._records[each.new_name])
            for each in self._tables.with_rows
            if each.new_name not in self._problems and not each.table.temp_table_type
        }
        tso, seconds = self._pd.tso, OPTIONAL_STEP_SECONDS
        set_statistics(self._sql, self._source, self._tables, finished, tso, seconds)

    def _count_orphans(self, children: list[Reference]) -> None:
        deadline = time.monotonic() + OPTIONAL_STEP_SECONDS
        for each in (*children, *references_to_live_parents(self._tables)):
            if self._problems.keys().isdisjoint((each.child, each.parent)):
                with sql_phase(f"TiDB is counting the orphan rows of {shown_name(each.child)}"):
                    self._orphans.append(count_orphans(self._sql, each, self._tables, deadline))

    def _check_renames(self) -> None:
        """Prevent the renaming of tables if it would break a changefeed created during the load."""
        self._find_subscribers()
        for each in self._tables.with_rows:
            if feed := self._methods.obstacle_to_rename(each):
                problem = f"{feed} is new or has changed, and would not follow a RENAME TABLE"
                self._problems.setdefault(each.new_name, problem)
        if self._replacer is not None:
            for each, why in self._replacer.feed_obstacles(self._methods.subscribers.feeds):
                self._problems.setdefault(each.new_name, why)
            self._problems |= dict(self._replacer.held_back(self._problems))

    def _record_logged(self, created: dict[TableName, Table]) -> None:
        """Write a marker that tells log backup readers which tables were loaded in transactions."""
        logged = (table for name, table in created.items() if self._records[name].is_logged)
        if ids := tuple(each for table in logged for each in physical_ids(table)):
            record = IngestRecord(self._pd.tso(), ids, is_logged=True)
            for value in (record.value, None):
                write_marker(self._stores, record.key, value)

    def _mark_as_loaded(self, created: dict[TableName, Table], *, is_finished: bool) -> None:
        """Record in the cluster that the tables' rows are not changes that `undo` may revert."""
        if ids := tuple(created[each.new_name].id for each in self._tables.with_rows):
            record = LoadedTables(self._pd.tso(), self._plan.end_ts, ids, is_finished)
            write_marker(self._stores, *record.pair)

    @property
    def _passed(self) -> list[ChosenTable]:
        """The tables that are restored, and have failed no check."""
        return [each for each in self._tables.remaining if each.new_name not in self._problems]

    def _publish(self, created: dict[TableName, Table]) -> None:
        finished = [e for e in self._tables.unpublished if e.new_name not in self._problems]
        for each in finished:
            self._records[each.new_name].stage = Stage.PUBLISHED
        if replacer := self._replacer:
            self._keep_old_if_in_doubt(replacer)
            replacer.prepare(finished)
        self._checkpoint.save()
        # Even a RENAME that fails may have taken effect.
        self._tables.keep(each.new_name for each in finished)
        checked = [each for each in finished if each.has_rows]
        is_replicated = any(map(self._methods.is_replicated, checked))
        if replacer:
            replacer.swap(checked, is_replicated=is_replicated)
        users = self._request.into.what.accounts
        self._changed += publish(
            self._sql, self._tables, checked, users, is_replicated=is_replicated
        )
        if replacer:
            replacer.finish()
            self._changed += replacer.problems
            # Until now, the application could write without the keys to and from live tables.
            self._count_orphans(find_live_children(self._pd, self._tables.remaining))
        found = self._tables.published | created
        for each in self._tables.remaining:
            if each.new_name in found and each.new_name not in self._problems:
                self._changed += describe_lost_checks(self._tables, each, found[each.new_name])
        if not self._request.into.disable_ttl:
            self._ttl_errors = enable_ttl(self._sql, self._passed)
            self._changed += (
                f"table {shown_name(name)}: cannot turn its TTL on: {error}"
                for name, error in self._ttl_errors.items()
            )
        self._changed += self._tables.create_empty_databases(self._source.empty_databases)

    def result(self, started_at: float) -> TablesResult:
        """Return each table's names, row count, size, notes and error, and the elapsed time."""
        tables, inexact = [], [*self._source.problems, *self._changed, *self._lost.problems]
        early = self._methods.early_warnings() if self._is_dry_run else ()
        for each in self._source.chosen:
            name = each.new_name
            problem, left_out = self._problems.get(name, ""), self._tables.left_out.get(name, "")
            size = self._sizes.get(name)
            is_off = self._request.into.disable_ttl or name in self._ttl_errors
            needs_ttl = each.had_ttl and is_off and not (problem or left_out)
            # An interrupted run may have stored the same notes.
            notes = {
                unmarked(str(note)): note
                for note in (*self._source.notes[name], *self._tables.notes[name])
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
                    shown_name(self._tables.temporary_name(each)) if problem else "",
                    left_out,
                    () if left_out else self._methods.written_for(each),
                    private(set_ttl(quoted(*name), is_on=True)) if needs_ttl else "",
                    "" if left_out else self._methods.copied_to(each),
                )
            )
            if not self._records[name].is_exact:
                inexact.append(f"table {each.display_name}: rows violate a unique index")
        before = (self._tables.replaced.get(e.new_name) for e in self._passed if e.had_ttl)
        return TablesResult(
            self._source.plan_with_own_gaps(),
            self._pd.cluster_id,
            tuple(tables),
            seconds=round(time.monotonic() - started_at, 3),
            check_seconds=round(self._check_seconds, 3),
            problems=tuple(inexact),
            route=self._route,
            taken_up=self._taken_up,
            warnings=(*early, *self._methods.gap_warnings()),
            orphans=tuple(self._orphans),
            space=self._estimate,
            pairs_read=self._pairs_read,
            statements=tuple(map(private, self._lost.left_sql.statements)),
            notes=tuple(self._notes),
            run_id=self._refresh_id() if self._replacer else self._checkpoint.name,
            bypasses_subscriber=self._methods.bypasses_subscriber(),
            left_sql=() if self._is_dry_run else self._left_sql(tables),
            replacement=None
            if self._replacer is None
            else self._replacer.result(self._problems, is_dry_run=self._is_dry_run),
            stops_ttl=any(old is None or bool(old.ttl and old.ttl.enable) for old in before),
        )

    def _refresh_id(self) -> str:
        """Return a name that is the same whenever a command replaces these tables again."""
        wanted, renames = self._request.into.what.tables, self._request.renames
        databases = sorted({each.new_name[0] for each in self._source.chosen})
        rules = sorted(renames.databases.items()), sorted(renames.tables.items())
        selection = wanted and (wanted.texts, wanted.partitions)
        return f"replace-{json_digest((self._pd.cluster_id, databases, selection, rules))}"

    def _left_sql(self, results: list[RestoredTable]) -> tuple[LeftSql, ...]:
        """Return all statements that the restore leaves to the user."""
        return (
            self._lost.left_sql,
            LeftSql(Phase.TTL, tuple(each.enable_ttl for each in results if each.enable_ttl)),
            *SettingsSql(self._source.settings, self._passed, self._store_list).parts(),
            *dict.fromkeys(e for own in self._records.values() for e in own.repairs + own.omitted),
            *self._tables.left_sql,
        )
