"""Restores a backup chain into a running cluster through TiKV's import service.

1. plan      select the backups, their files, and the key range needed from each file
2. check     check the cluster's TSO and API version, that no table IDs or keyspaces collide, and
             that the key ranges are empty; in a cluster in use, that ingestion does no harm
3. settings  resource groups and placement rules are created in PD, so that Regions are placed
             correctly from the start
4. split     split Regions at the backup's file boundaries, and scatter them across the stores
5. load      ingest the backups' files, in workers on this machine or on the cluster's hosts
6. TTL       turn TTL off in the restored table definitions
7. verify    compare the cluster's data with the backup
8. repair    if keys are lost: delete the index entries of lost rows, and list what is left to SQL

Even after a failure, the stores return to normal mode and PD's schedulers are resumed.
"""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack
from functools import cached_property, partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.health.blocked_stores import check_stores
from bkctl.clients.ingest.splitting import split_and_scatter, split_regions
from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.kv.one_phase import write_marker
from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.kv.transaction import write_rollback
from bkctl.clients.pd import PdClient
from bkctl.clients.pd_http.pd_config import PdConfig
from bkctl.clients.tikv import StoreClient
from bkctl.errors import UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.maintain.fetch.download import PlannedFile
from bkctl.maintain.fetch.progress import RANGE_COST, Advance, FileCounter, as_step
from bkctl.process import interrupts
from bkctl.process.folders import PrivateFolder
from bkctl.process.workers.pool import WorkerPool
from bkctl.remote.read_place import ReadPlace
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.advice import Commands, how_to_resume, warn_of_stopped_stores
from bkctl.restore.cluster.checkpoint import Numbers, open_file_checkpoint
from bkctl.restore.cluster.checks.ingest_hazards import check_ingestion, describe_bypassed
from bkctl.restore.cluster.checks.keyspaces import check_keyspaces
from bkctl.restore.cluster.checks.other_applications import warn_of_other_application
from bkctl.restore.cluster.checks.preflight import (
    Layout,
    Reader,
    check_clock,
    check_empty,
    check_layout,
    check_not_deleted,
    choose_split_keys,
    has_other_data,
    planned_key_ranges,
    shares_keyspace,
    warn_of_unknown_release,
)
from bkctl.restore.cluster.checks.space import Space, SpaceEstimate, stored_size
from bkctl.restore.cluster.checks.table_id_guard import TableIds
from bkctl.restore.cluster.for_tidb.index_repair import IndexRepair, RepairReport
from bkctl.restore.cluster.for_tidb.pd_settings import (
    SettingsReport,
    SettingsRestore,
    SettingStatus,
    read_settings,
)
from bkctl.restore.cluster.for_tidb.queued_jobs import describe_queued_jobs
from bkctl.restore.cluster.for_tidb.system_tables import MissingTables, describe_empty_tables
from bkctl.restore.cluster.for_tidb.ttl import TtlSwitch
from bkctl.restore.cluster.import_mode import undisturbed
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.jobs.fencing import Fence
from bkctl.restore.cluster.jobs.hosts import HostWork, choose_route
from bkctl.restore.cluster.jobs.workers import LocalWork, Workers, local_pool
from bkctl.restore.cluster.load import Group, in_groups, load_files
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.cluster.verify import VERIFYING, Compared, RangeDifference, ReadBack
from bkctl.restore.plan import RestorePlan, planning
from bkctl.storage.base import Storage
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.schema.restore_marks import RestoreMark, unfinished_mark
from bkctl.verdict.notice import Notify, routine
from bkctl.verify.files.file import Finding

_TEMPORARY = "bkctl-restore-"
_RAW_KEYSPACES = KeyRange(b"r", b"s")


class ClusterResult(Struct, frozen=True):
    """The outcome of a restore into a cluster.

    - `findings`: corruption found in the backup; if there is any, the restore was aborted.
    - `regions`: the number of Regions that covered the keys before the restore.
    - `borders`: the number of new Region split keys.
    - `taken_up`: the number of files that an earlier, interrupted restore had ingested.
    - `differences`: the key ranges that did not match the backup when they were read back.
    - `pairs_read`: the number of key-value pairs read back, or None without a read-back.
    - `settings`: the outcome for TiDB settings such as resource groups; None unless TiDB's meta
      keys are restored.
    - `has_unusable_data`: a keyspace cannot get its ID, or TiDB will refuse a table, finds one
      half loaded, or may delete data.
    - `has_late_subscriber`: a log backup task or a changefeed began during the ingestion.
    - `run_id`: identifies the cluster and what is restored into it.
    - `repair`: the tables that lost, uncertain or older keys affect.
    - `route`: whether the cluster's hosts or this machine read the backup.
    - `queued_jobs`: warnings about the jobs that TiDB will continue when it starts.
    - `space`: the disk space that the restore needs, and that the stores had before it.
    - `missing`: the system tables that TiDB needs, and that the cluster does not get.
    """

    plan: RestorePlan
    cluster_id: int = 0
    findings: tuple[Finding, ...] = ()
    regions: int = 0
    borders: int = 0
    taken_up: int = 0
    differences: tuple[RangeDifference, ...] = ()
    pairs_read: int | None = None
    seconds: float = 0.0
    settings: SettingsReport | None = None
    repair: RepairReport = RepairReport()
    route: ReadPlace = ReadPlace()
    queued_jobs: tuple[str, ...] = ()
    space: SpaceEstimate | None = None
    missing: MissingTables = MissingTables()
    run_id: str = ""
    has_unusable_data: bool = False
    has_late_subscriber: bool = False

    @property
    def has_failed_settings(self) -> bool:
        """Whether PD did not accept a resource group or a placement rule."""
        return self.settings is not None and bool(self.settings.select(SettingStatus.FAILED))


def plan_into_cluster(request: ClusterRequest, warn: Notify) -> ClusterResult:
    """Return the result of a dry run of `restore_into_cluster`.

    The repository and the cluster are read but not changed. The same errors are raised as for a
    real restore.
    """
    started_at = request.what.started_at()
    with planning(request.what) as (storage, plan), ExitStack() as stack:
        if plan.findings:
            return ClusterResult(plan, findings=plan.findings)
        run = _ClusterRestore(request, plan, storage, stack, None)
        run.prepare(warn)
        settings = run.restore_settings(dry_run=True)
        return replace(run.result(started_at), settings=settings)


def check_cluster(preview: ClusterRequest, *, dry_run: bool) -> None:
    """Raise the errors of `restore_into_cluster` that a log's changes to rows cannot resolve.

    `preview` selects a backup without these changes. Warnings are left to the restore.
    """
    with planning(preview.what) as (storage, plan), ExitStack() as stack:
        if not plan.findings:
            warn = None if dry_run else lambda message: None
            _ClusterRestore(preview, plan, storage, stack, warn).check_preview()


def restore_into_cluster(
    request: ClusterRequest, warn: Notify, advance: Advance = lambda progress: None
) -> ClusterResult:
    """Restore a backup chain into the cluster at `request.pd`, and return the outcome.

    The result reports corrupt backup files, restored data that does not match the backup, and
    settings that PD rejected. `warn` receives problems that only slow the restore down.

    UsageError is raised only before anything is changed. ClusterError is raised if the cluster
    rejects the data. The data ingested so far then stays, and the restore can be resumed.
    """
    started_at = request.what.started_at()
    # Fork the workers before any gRPC channel or thread exists.
    with ExitStack() as stack:
        pool = stack.enter_context(local_pool(request))
        storage, plan = stack.enter_context(planning(request.what))
        if plan.findings:
            return ClusterResult(plan, findings=plan.findings)
        run = _ClusterRestore(request, plan, storage, stack, warn)
        run.prepare(warn)
        return run.restore(pool, advance, started_at)


class _ClusterRestore:
    """Restores a backup chain into a cluster, from the first checks to the verification."""

    def __init__(
        self,
        request: ClusterRequest,
        plan: RestorePlan,
        storage: Storage,
        stack: ExitStack,
        warn: Notify | None,
    ) -> None:
        """Connect to the cluster, and open the checkpoint. `warn` is None for a dry run."""
        self._request, self._plan = request, plan
        self._pd = pd = stack.enter_context(
            PdClient(request.pd, request.tls, stall_seconds=request.deadline)
        )
        self._warn: Notify = warn or (lambda message: None)
        check_stores(pd, self._warn)
        self._layout = Layout.of(plan)
        check_layout(pd, self._layout)
        self._stores: StoreClient = self._layout.connect(pd)
        self._table_ids = TableIds.of(plan, storage, request.what.backup.cipher)
        self._windows = planned_key_ranges(plan)
        bound = self._stores.region_key
        encoded = KeySet.of(KeyRange(bound(e.start_key), bound(e.end_key)) for e in self._windows)
        found = pd.scan_regions(encoded.span.start_key, encoded.span.end_key) if encoded else ()
        self._regions = {
            e.start_key for e in found if encoded.meets(KeyRange(e.start_key, e.end_key))
        }
        self._borders = [
            key
            for key in choose_split_keys(plan, request.region_size)
            if self._stores.region_key(key) not in self._regions
        ]
        self._route = ReadPlace()
        self._hosts: HostWork | None = None
        self._repair: IndexRepair | None = None
        if plan.losses and not self._layout.is_raw:
            self._repair = IndexRepair(plan, self._chain, self._is_in_cluster)
        self._settings: SettingsRestore | None = None
        self._has_unfinished_tables = False
        if self._table_ids.has_counter:
            settings = read_settings(self._chain, self._windows, pd, request.what.verdict)
            self._settings = SettingsRestore(settings, pd, PdConfig(request.pd, request.tls))
            self._has_unfinished_tables = bool(settings.unfinished_tables)
        self._checkpoint = stack.enter_context(
            open_file_checkpoint(pd.cluster_id, plan, request, warn)
        )
        self._fence = Fence(pd, self._checkpoint, self._warn)
        self._ingested = self._checkpoint.state or Numbers()
        self._taken_up = sum(each.number in self._ingested for each in plan.files)
        self._bypassed: list[str] = []
        self._queued_jobs: list[str] = []
        self._has_harmful_job = False
        self._commands = Commands(request, plan)
        self._incomplete: list[str] = []
        self._is_unreachable = False

    @cached_property
    def _chain(self) -> ChainReader:
        return ChainReader(self._plan.loaded, self._request.what.backup.cipher)

    @cached_property
    def _verifier(self) -> ReadBack | None:
        request, plan = self._request, self._plan
        if not (self._is_undisturbed if request.read_back is None else request.read_back):
            return None
        edited = self._ttl.edited
        edited = edited if self._settings is None else edited | self._settings.edited
        later = self._checkpoint.compared_at, edited
        return ReadBack(request.what, plan.loaded, plan.schemas, self._layout, *later)

    @property
    def _is_undisturbed(self) -> bool:
        """Whether the restored keys can have nothing that a client wrote.

        Transactional data is compared as of a time before the load, which hides later writes.
        """
        if self._request.into_nonempty:
            return False
        if self._layout.has_plain_keys:
            return not self._has_other_data
        return not (self._layout.is_raw and shares_keyspace(self._pd, self._layout, self._windows))

    @cached_property
    def _ttl(self) -> TtlSwitch:
        restored = KeySet.of(self._windows)
        return TtlSwitch(self._request, self._chain, restored, self._layout, self._pd)

    @cached_property
    def _missing(self) -> MissingTables:
        if not (self._table_ids.has_ids and self._table_ids.counted_at):
            return MissingTables()
        return MissingTables.of(self._plan, self._chain, self._is_in_cluster)

    def _advise_on_schemas(self) -> str:
        """Return the commands that get the selected rows into a usable TiDB."""
        if not self._table_ids.counted_at or self._missing.is_unusable:
            return f". For a usable cluster, {self._commands.instead()}"
        return (
            ". Before TiDB first starts, restore the entire backup, or add the schemas and the "
            f"system tables; run: {self._commands.in_steps()}"
        )

    @cached_property
    def _is_in_use(self) -> bool:
        return self._request.into_nonempty or self._has_other_data

    @cached_property
    def _has_other_data(self) -> bool:
        return has_other_data(self._stores, self._layout, self._windows)

    def _is_in_cluster(self, keys: KeyRange) -> bool:
        pairs = Reader(self._layout, self._pd, self._pd.tso()).pairs(keys.start_key, keys.end_key)
        return next(pairs, None) is not None

    def prepare(self, warn: Notify) -> None:
        """Check the cluster, and decide whether the hosts load the data, or this machine does.

        `warn` receives a message for each log backup task and changefeed that misses the data,
        about missing keyspaces and system tables, and about the jobs that TiDB will continue.
        """
        self._check(warn, lambda: self._checkpoint.state is not None)
        self._bypassed = self._check_ingestion()
        self._check_space(warn)
        if not self._table_ids.has_ids:
            tell = warn if self._request.into_nonempty else lambda text: warn(routine(text))
            warn_of_other_application(self._chain, self._plan.requested, tell)
        if self._table_ids.has_ids and self._table_ids.counted_at:
            self._queued_jobs, self._has_harmful_job = describe_queued_jobs(
                self._chain, KeySet.of(self._windows)
            )
        self._incomplete = [*self._missing.describe(self._commands)]
        if self._table_ids.has_counter and not self._missing.is_unusable:
            self._incomplete += describe_empty_tables(self._plan, self._chain)
        if self._repair is not None and not self._missing.is_unusable:
            for message in self._repair.startup_problems:  # The report repeats them.
                self._warn(f"{message}. In that case, {self._commands.instead()}")
        for message in (*self._bypassed, *self._queued_jobs, *self._incomplete):
            warn(message)
        self._route, self._hosts = choose_route(
            self._request, self._plan, self._stores, self._layout, self._fence, self._warn
        )

    def check_preview(self) -> None:
        """Check the cluster without the log's files, on which the checkpoint's name depends."""
        self._check(self._warn, self._checkpoint.has_alike)
        if not self._request.resume:
            self._check_ingestion()
            self._check_space(self._warn)

    def _check_ingestion(self) -> list[str]:
        return check_ingestion(
            self._request, self._stores, self._layout, self._windows, self._table_ids
        )

    def _check(self, warn: Notify, is_started: Callable[[], bool]) -> None:
        """Raise UsageError unless the planned data can safely be restored into the cluster.

        `is_started` returns whether an earlier run of this restore did not finish.
        """
        warn_of_stopped_stores(self._request.pd, self._request.tls, self._warn)
        check_clock(self._pd, self._plan.end_ts)
        warn_of_unknown_release(self._pd, warn)
        if self._layout.api_version == API_V2:
            keys = self._plan.requested & self._plan.loaded.coverage.complete_keys
            keys |= KeySet.of(self._windows)
            self._is_unreachable = not check_keyspaces(self._request, self._chain, keys, warn)
        self._table_ids.check(self._pd, self._layout, self._advise_on_schemas)
        if self._request.resume:
            if not is_started():
                raise self._checkpoint.missing_error()
            return
        if self._request.into_nonempty:
            return
        try:
            check_empty(self._pd, self._stores, self._layout, self._windows)
            if now := check_not_deleted(self._pd, self._layout, self._windows, self._plan.end_ts):
                self._checkpoint.compared_at = now
        except UsageError as not_empty_error:
            if is_started():
                raise UsageError(
                    f"{not_empty_error}. An earlier run of this restore did not finish: continue "
                    "it with --resume"
                ) from None
            raise

    def _check_space(self, warn: Notify) -> None:
        done = self._ingested if self._request.resume else Numbers()
        files = [each for each in self._plan.files if each.number not in done]
        whole = partial(stored_size, [each for each in files if each.window is None])
        self._space = Space(self._request, self._stores, is_in_use=self._is_in_use)
        self._estimate = self._space.check(stored_size(files), whole, warn)

    def restore(self, pool: WorkerPool, advance: Advance, started_at: float) -> ClusterResult:
        """Take all steps that change the cluster, and return the outcome."""
        permit = self._checkpoint.permit
        workers = self._hosts or LocalWork(
            self._request, pool, self._pd.cluster_id, self._layout, permit, self._is_in_use
        )
        settings, findings = self._ingest(workers, advance)
        bypassed = describe_bypassed(self._pd, self._layout, self._windows)
        late = [each for each in bypassed if each not in self._bypassed]
        for message in (*self._bypassed, *late, *self._queued_jobs, *self._incomplete):
            self._warn(message)
        result = replace(self.result(started_at, findings), has_late_subscriber=bool(late))
        if findings:
            return result
        self._table_ids.check_again(self._pd, self._layout)
        result = replace(result, settings=settings)
        if self._verifier is not None:
            result = self._verify(self._verifier, result, workers, advance)
            if result.differences:
                return result
        if self._repair is not None:
            with PrivateFolder(_TEMPORARY, self._request.what.fetching.work_dir) as folder:
                self._repair.remove_dangling_entries(self._loader(folder), folder)
            result = replace(result, repair=self._repair.report)
        with interrupts.settling():
            # The checkpoint is kept after a failure, so that `resume` can try the settings again.
            if not result.has_failed_settings:
                self._checkpoint.finish()
        return replace(result, seconds=round(time.monotonic() - started_at, 3))

    def _verify(
        self, verifier: ReadBack, result: ClusterResult, workers: Workers, advance: Advance
    ) -> ClusterResult:
        self._warn(routine(f"the data is loaded; {VERIFYING}"))
        try:
            return _with_comparison(result, verifier.run(self._pd, workers, advance))
        except BaseException:
            self._warn(
                "the data is loaded, but not verified. To finish the restore, "
                f"{how_to_resume(self._request.what, self._plan)}"
            )
            raise

    def _ingest(
        self, workers: Workers, advance: Advance
    ) -> tuple[SettingsReport | None, tuple[Finding, ...]]:
        """Restore PD's settings, split the Regions, and load the files; say how to resume."""
        request = self._request
        self._fence.expire("the earlier run's workers")
        if not request.resume:
            self._ingested, self._taken_up = Numbers(), 0
            self._checkpoint.begin(self._ingested)
        try:
            self._mark_as_restored()
            # A running RawKV application would see the mark among its own keys.
            if self._is_whole and not (self._layout.has_plain_keys and self._is_in_use):
                self._set_unfinished(self._mark_value)
            settings = self.restore_settings(dry_run=False)
            with self._prepare_regions():
                findings = self._load(workers, advance)
            self._checkpoint.flush()
            if not findings:
                with PrivateFolder(_TEMPORARY, request.what.fetching.work_dir) as folder:
                    self._ttl.apply(self._plan.end_ts, self._loader(folder), folder)
                    if self._settings is not None:
                        self._settings.write_corrections(
                            self._plan.end_ts,
                            self._loader(folder),
                            folder,
                            on_top=request.into_nonempty,
                        )
            if not findings and self._removes_mark():
                self._set_unfinished(None)
        except BaseException as e:
            warn_of_stopped_stores(request.pd, request.tls, self._warn, e)
            self._warn(
                "the restore did not finish; the data restored so far stays in the cluster. "
                f"To continue, {how_to_resume(request.what, self._plan)}"
            )
            raise
        return settings, findings

    def _mark_as_restored(self) -> None:
        """Record in the cluster that the restored keys have no history before the backup's end."""
        keys = self._plan.requested & self._plan.loaded.coverage.complete_keys
        keys |= KeySet.of(self._windows)
        if self._layout.has_plain_keys or not keys:
            return
        key = RestoreMark(self._plan.end_ts, keys.span).key(is_raw=self._layout.is_raw)
        if self._layout.is_raw:
            write_raw(self._stores, "", [RawChange(key, None)])
        else:
            write_rollback(self._stores, key)

    @property
    def _is_selected(self) -> bool:
        return self._request.what.tables is not None or self._request.what.keys != ALL_KEYS.span

    @cached_property
    def _is_whole(self) -> bool:
        """Whether the cluster gets all of its data, and not some tables or keys beside others."""
        scope = self._plan.chain[-1].facts.scope
        has_all = scope.is_unlimited or (self._layout.is_raw and scope.key_range == _RAW_KEYSPACES)
        return not self._is_selected and (has_all or not self._has_other_data)

    @property
    def _mark(self) -> KeyRange:
        return unfinished_mark(is_raw_v2=self._layout.is_raw and not self._layout.has_plain_keys)

    @property
    def _mark_value(self) -> bytes:
        """The mark's value. Readers need only its first byte, and the rest names this restore."""
        return f"1 {self._checkpoint.name}".encode()

    def _removes_mark(self) -> bool:
        """Return whether the restore completes the cluster, or abandons an unfinished restore."""
        if self._is_whole or self._request.what.keys == self._mark:
            return True
        if self._is_selected or self._layout.api_version == API_V2:
            return False
        # An earlier run of this restore may have set the mark before the other data was written.
        start, end, now = self._mark.start_key, self._mark.end_key, self._pd.tso()
        if not self._layout.is_raw:
            LockResolver(self._stores).resolve(start, end, now)
        reader = Reader(replace(self._layout, family="default"), self._pd, now)
        return any(value == self._mark_value for _, value in reader.pairs(start, end))

    def _set_unfinished(self, value: bytes | None) -> None:
        """Put or delete the mark that keeps a backup from taking the cluster for complete."""
        if self._layout.is_raw:
            write_raw(self._stores, "", [RawChange(self._mark.start_key, value)])
            return
        stores = StoreClient(self._pd)  # With API V2, only a V1 request can write a meta key.
        write_marker(stores, self._mark.start_key, value)

    def _loader(self, folder: Path) -> Loader:
        return self._request.loader(self._stores, self._layout, folder, self._checkpoint.guard)

    def restore_settings(self, *, dry_run: bool) -> SettingsReport | None:
        """Create the backup's resource groups and placement rules in PD, and return a report.

        It also has the state of each table's TTL. Return None if TiDB's meta keys are not restored.
        """
        ttl = SettingsReport(tuple(self._ttl.settings()), tuple(self._ttl.problems))
        if self._settings is None:
            return ttl if ttl.settings or ttl.problems else None
        of_pd = self._settings.restore_to_pd(dry_run=dry_run)
        return SettingsReport(of_pd.settings + ttl.settings, of_pd.problems + ttl.problems)

    def result(self, started_at: float, findings: tuple[Finding, ...] = ()) -> ClusterResult:
        """Return the outcome of the restore so far, with its statistics and the elapsed time."""
        return ClusterResult(
            self._plan,
            self._pd.cluster_id,
            findings,
            len(self._regions),
            len(self._borders),
            self._taken_up,
            seconds=round(time.monotonic() - started_at, 3),
            repair=self._repair.report if self._repair and not findings else RepairReport(),
            route=self._route,
            queued_jobs=tuple(self._queued_jobs),
            space=self._estimate,
            missing=self._missing,
            run_id=self._checkpoint.name,
            has_unusable_data=self._is_unreachable
            or self._has_unfinished_tables
            or bool(self._ttl.problems)
            or self._has_harmful_job,
        )

    def _prepare_regions(self) -> AbstractContextManager[None]:
        """Split and scatter the Regions, and return a context manager that keeps them in place."""
        request, stores, windows = self._request, self._stores, self._windows
        if self._is_in_use and self._borders and self._layout.api_version != API_V2:
            # A scattered Region must not take other data along.
            split_regions(stores, [keys.end_key for keys in windows if keys.end_key])
        split_and_scatter(stores, self._borders, self._warn)
        return undisturbed(stores, request, windows, self._warn, is_in_use=self._is_in_use)

    def _load(self, workers: Workers, advance: Advance) -> tuple[Finding, ...]:
        """Fetch, validate and ingest the SST files that the checkpoint does not list yet.

        Stop at the first corrupt file, and return its finding. Return an empty tuple on success.
        """
        files, borders = self._plan.files, choose_split_keys(self._plan, self._request.region_size)

        def work(planned: PlannedFile) -> int:  # A night's small file can span many Regions.
            keys = planned.keys
            last = bisect_left(borders, keys.end_key) if keys.end_key else len(borders)
            return planned.file.size + RANGE_COST * (
                1 + last - bisect_right(borders, keys.start_key)
            )

        todo, skipped = list[Group](), list[PlannedFile]()
        for group in in_groups(files):
            if all(each.number in self._ingested for each in group):
                skipped += group
            else:
                todo.append(group)
        done, total = sum(map(work, skipped)), max(1, sum(map(work, files)))
        counter = FileCounter(
            len(files), self._plan.size, as_step("loading", advance, lambda: done / total)
        )
        counter.add(*(each.file.size for each in skipped))

        def on_loaded(planned: PlannedFile) -> None:
            nonlocal done
            with self._checkpoint.changing():
                self._ingested.add(planned.number)
            done += work(planned)
            counter.add(planned.file.size)

        return load_files(todo, on_loaded, self._request.what, workers, self._space, self._verifier)


def _with_comparison(result: ClusterResult, compared: Iterable[Compared]) -> ClusterResult:
    """Return `result` with the number of compared pairs, and the key ranges that differ."""
    pairs, differences = 0, list[RangeDifference]()
    for found, difference in compared:
        pairs += found
        differences += [difference] if difference is not None else []
    differences.sort(key=lambda each: each.keys.start_key)
    return replace(result, differences=tuple(differences), pairs_read=pairs)
