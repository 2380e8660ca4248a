"""Run a backup that discards its files, to learn exactly what the real backup would do."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.pipeline import take_backup
from bkctl.backup.request import BackupRequest
from bkctl.cluster.stores import Stores
from bkctl.errors import (
    AccessError,
    BkctlError,
    CancelledError,
    LowSpaceError,
    ShortageError,
    WorkerDiedError,
)
from bkctl.process.events import Listener
from bkctl.process.pool import Emitted, JobLost, PoolEvent
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.key_set import UncoveredKeys
from bkctl.source.dispatch.local_executor import LocalExecutor, range_workers
from bkctl.source.dispatch.lock_retry import LOCKED
from bkctl.source.plan.build_plan import may_have_schemas_in
from bkctl.source.plan.tidb_safe_point import latest_pairs
from bkctl.source.worker.messages import RangeFailed, RangesEnded
from bkctl.sst.write.writer import Compression
from bkctl.storage.url import StorageSpec
from bkctl.store.open_store import SourceOptions
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.schema.table_names import TableNames

_NOT_FINDINGS = (CancelledError, ShortageError, AccessError, WorkerDiedError)


class Trial(Struct):
    """The outcome of a trial backup.

    - `report`: the backup's report, or None if it did not start.
    - `error`: why it was not finalized, or "" if it was.
    - `regions`: the number of Regions, or None if no replicas were selected.
    - `without_quorum`: the IDs of the Regions without a Raft quorum of undamaged replicas.
    - `minority`: those of them that can be read nevertheless.
    - `names`: TiDB's table names, or None if the stores have no readable schemas.
    """

    report: Report | None = None
    error: str = ""
    regions: int | None = None
    without_quorum: tuple[int, ...] = ()
    minority: tuple[int, ...] = ()
    names: TableNames | None = None

    @property
    def lost(self) -> tuple[UncoveredKeys, ...]:
        """The key ranges that corruption has made unreadable."""
        return () if self.report is None else self.report.lost

    @property
    def uncertain(self) -> tuple[UncoveredKeys, ...]:
        """The key ranges that are saved, but may have missing, outdated or deleted rows."""
        return () if self.report is None else self.report.uncertain

    @property
    def uncovered(self) -> tuple[UncoveredKeys, ...]:
        """The key ranges of which none of the stores has a replica."""
        return () if self.report is None else self.report.uncovered

    @property
    def total_kvs(self) -> int:
        """The number of keys that the backup saves."""
        return 0 if self.report is None else self.report.total_kvs

    @property
    def is_complete(self) -> bool:
        """Whether the backup was finalized with every acknowledged write."""
        return not (self.error or self.lost or self.uncertain or self.uncovered or self.minority)

    @property
    def is_only_locked(self) -> bool:
        """Whether the backup failed, and transaction locks were the only cause."""
        return self.report is not None and {each.kind for each in self.report.errors} == {LOCKED}

    @property
    def exit_code(self) -> int:
        """The exit code of `bkctl backup`, provided that it is finalized."""
        if self.lost or self.uncertain:
            return 8
        return 7 if self.report is not None and self.report.minority else 0

    @property
    def needs_minority(self) -> bool:
        """Whether the backup failed, and has Regions that only --allow-minority includes."""
        return bool(self.error and self.minority)


def run_trial(
    request: BackupRequest, listener: Listener, is_cancelled: Callable[[], bool]
) -> Trial:
    """Run `request` without storing anything, and return the outcome, even if it is a failure.

    Raise only the errors that say nothing about the stores: CancelledError, ShortageError,
    AccessError and WorkerDiedError.
    """
    trial = Trial()
    request = replace(request, storage=StorageSpec("noop"), compression=Compression("lz4"))
    try:
        with range_workers(request.jobs) as pool:
            executor = _ObservingExecutor(pool, request.jobs)
            executor.trial = trial
            report = trial.report = take_backup(request, listener, is_cancelled, executor)
    except _NOT_FINDINGS:
        raise
    except BkctlError as e:
        trial.error = str(e)
        return trial
    if report.status == "cancelled":
        raise CancelledError(0)
    for error in report.errors:
        if error.kind == LowSpaceError.kind:
            raise LowSpaceError(error.message)
    if report.errors and executor.failure is not None:
        raise executor.failure
    trial.minority = tuple(sorted({*trial.minority, *report.minority}))
    if report.errors:
        trial.error = report.errors[0].message
    return trial


class _ObservingExecutor(LocalExecutor):
    """Notes the Regions and table names of the stores that a backup opens anyway.

    `failure` is the first failure of a worker that this host caused.
    """

    trial: Trial
    failure: BkctlError | None = None

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        events = super().wait(timeout)
        for event in events:
            self.failure = self.failure or _host_failure(event)
        return events

    def open_stores(
        self,
        options: Sequence[SourceOptions],
        is_cancelled: Callable[[], bool],
        *,
        chooses: bool,
        allow_minority: bool,
    ) -> Stores:
        with contextlib.ExitStack() as on_error:
            stores = on_error.enter_context(
                super().open_stores(
                    options, is_cancelled, chooses=chooses, allow_minority=allow_minority
                )
            )
            if (regions := stores.regions) is not None and (choices := stores.choices):
                ids = sorted(region.id for region in regions.region_map.regions)
                self.trial.regions = len(ids)
                self.trial.without_quorum = tuple(each for each in ids if choices[each].lacking)
                self.trial.minority = regions.minority
            self.trial.names = _table_names(stores)
            on_error.pop_all()
        return stores


def _host_failure(event: PoolEvent) -> BkctlError | None:
    if isinstance(event, JobLost) and not event.is_crash:
        return WorkerDiedError(f"a worker process of the trial backup died: {event.reason}")
    if isinstance(event, Emitted):
        for each in event.event.ends if isinstance(event.event, RangesEnded) else (event.event,):
            if isinstance(each, RangeFailed) and each.is_shortage:
                return ShortageError(each.message)
    return None


def _table_names(stores: Stores) -> TableNames | None:
    if not may_have_schemas_in(stores):
        return None
    try:
        schemas = SchemaReader(partial(latest_pairs, stores.sources))
        names = TableNames.of(schemas.all_tables(keep_unreadable=True))
    except _NOT_FINDINGS:
        raise
    except BkctlError:
        return None  # The backup reports the corruption, and tables are then shown by ID.
    return names if names.tables else None
