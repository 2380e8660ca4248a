"""Read stores as a backup does, but store nothing, to learn exactly what the backup would do.

The scan of a TiDB cluster's stores is also the first pass of the check of rows against indexes.
"""

from __future__ import annotations

import contextlib
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.health.outage import Outage
from bkctl.errors import (
    AccessError,
    BkctlError,
    CancelledError,
    LowSpaceError,
    ShortageError,
    WorkerDiedError,
)
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.process.phases import phase
from bkctl.raft.histories import RivalHistoriesError
from bkctl.raft.stores import Stores
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.source.consumer import Consumer
from bkctl.source.gc_check import check_gc, latest_pairs
from bkctl.source.interface import allow_omission, has_unreadable_keys, scan_plan
from bkctl.source.model.context import Reading, ReadPlan, RunContext
from bkctl.source.model.output import TEMPORARY_SST, ScanOutput
from bkctl.source.model.replica_check import ReplicaCheck
from bkctl.source.model.request import SourceRequest
from bkctl.source.outcome import (
    ScanOutcome,
    end_after_later_commits,
    is_refused,
    outcome_of,
    refusal_outcome,
)
from bkctl.source.planning_steps import has_table_keys, may_have_schemas_in, outage_of_stores
from bkctl.source.replica_comparison import after_comparison, compare_replicas
from bkctl.source.results import LOCKED, RunResult
from bkctl.source.stores import StoreSource, holding_gc, opened_stores
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.schema.table_names import TableNames
from bkctl.verdict.outcome import finished_code
from bkctl.verify.rows.report import RowReport
from bkctl.verify.rows.stores import FirstPass, lacks_schemas

_NOT_FINDINGS = (CancelledError, ShortageError, AccessError, WorkerDiedError, RivalHistoriesError)
_NOWHERE = StorageSpec("noop")


class Trial(Struct):
    """The outcome of a trial backup.

    - `outcome`: what the backup saves, or None if it does not start.
    - `error`: why it was not published, or "" if it was.
    - `regions`: the number of Regions, or None if no replicas were selected.
    - `without_quorum`: the IDs of the Regions without a Raft quorum of undamaged replicas.
    - `minority`: those of them that can be read nevertheless.
    - `names`: TiDB's table names, or None if the stores have no readable schemas.
    - `voters`: the IDs of the stores with a voter of any Region, even if they were not read.
    - `most_voters`: the greatest number of voters that a Region has.
    - `newest_ts`: the newest commit timestamp in the stores, or 0 if unknown.
    - `needed_end_ts`: the --end-ts that includes the commits ahead of this machine's clock, or 0.
    - `replicas`: the result of comparing the replicas, or None if they were not compared.
    - `comparison_error`: why that comparison failed, or "".
    - `rows`: the check of rows against indexes, or None if it does not apply.
    - `running`, `stopped`: the IDs of the stores whose TiKV was in that state at the snapshots.
    - `outage`: the Regions that cannot serve without the stopped stores, if others run.
    """

    outcome: ScanOutcome | None = None
    error: str = ""
    regions: int | None = None
    without_quorum: tuple[int, ...] = ()
    minority: tuple[int, ...] = ()
    names: TableNames | None = None
    voters: frozenset[int] = frozenset()
    most_voters: int = 0
    newest_ts: int = 0
    needed_end_ts: int = 0
    replicas: ReplicaCheck | None = None
    comparison_error: str = ""
    rows: RowReport | None = None
    running: frozenset[int] = frozenset()
    stopped: frozenset[int] = frozenset()
    outage: Outage | None = None

    @property
    def lost(self) -> tuple[UncoveredKeys, ...]:
        """The key ranges that corruption has made unreadable."""
        return () if self.outcome is None else self.outcome.lost

    @property
    def uncertain(self) -> tuple[UncoveredKeys, ...]:
        """The key ranges that are saved, but may have missing, outdated or deleted rows."""
        return () if self.outcome is None else self.outcome.uncertain

    @property
    def uncovered(self) -> tuple[UncoveredKeys, ...]:
        """The key ranges of which none of the stores has a replica."""
        return () if self.outcome is None else self.outcome.uncovered

    @property
    def replicas_differ(self) -> bool:
        """Whether the comparison of the replicas has found a difference."""
        return self.replicas is not None and bool(self.replicas.differences)

    @property
    def row_findings(self) -> int:
        """The number of logical inconsistencies found in rows, indexes and ID counters."""
        return 0 if self.rows is None else self.rows.findings

    @property
    def check_errors(self) -> tuple[str, ...]:
        """Why the replicas or the rows could not be checked completely."""
        rows = () if self.rows is None else self.rows.errors
        return (self.comparison_error, *rows) if self.comparison_error else rows

    @property
    def total_kvs(self) -> int:
        """The number of keys that the backup saves."""
        return 0 if self.outcome is None else self.outcome.total_kvs

    @property
    def is_complete(self) -> bool:
        """Whether the backup was published with every acknowledged write."""
        return not (self.error or self.lost or self.uncertain or self.uncovered or self.minority)

    @property
    def is_only_locked(self) -> bool:
        """Whether the backup failed, and transaction locks were the only cause."""
        return self.outcome is not None and {each.kind for each in self.outcome.errors} == {LOCKED}

    @property
    def exit_code(self) -> int:
        """The exit code of `bkctl backup`, provided that it is published."""
        return finished_code(
            is_partial=bool(self.lost or self.uncertain),
            has_minority=self.outcome is not None and bool(self.outcome.minority),
        )

    @property
    def needs_minority(self) -> bool:
        """Whether the backup failed, and has Regions that only --allow-minority includes."""
        return bool(self.error and self.minority)


@phase("trying a backup without writing it")
def run_trial(request: SourceRequest, context: RunContext, *, scans: bool = True) -> Trial:
    """Read the stores as a full backup does, and return the outcome, even if it is a failure.

    Without `scans`, the outcome is that of the plan alone. Raise only the errors that no other
    trial can get around, which `_NOT_FINDINGS` lists.
    """
    trial = Trial(replicas=request.replicas)
    if request.compares_replicas and trial.replicas is None:
        _compare(trial, request, context)
        request = after_comparison(request)
    request = replace(request, compares_replicas=False)
    request = request.with_replicas(trial.replicas if trial.replicas_differ else None)
    try:
        with (
            holding_gc(request),
            opened_stores(request, context, partial(_read, trial, scans=scans)) as (outcome, rows),
        ):
            trial.outcome = outcome
    except _NOT_FINDINGS:
        raise
    except BkctlError as e:
        trial.error = str(e)
        return trial
    trial.minority = tuple(sorted({*trial.minority, *outcome.minority}))
    if outcome.errors:
        trial.error = outcome.errors[0].message
    if rows is not None and (not trial.error or trial.is_only_locked):
        trial.rows = rows.finish(request, context)
    return trial


@phase("comparing the replicas")
def _compare(trial: Trial, request: SourceRequest, context: RunContext) -> None:
    """Compare the stores' replicas, and record the result in `trial`.

    If the comparison fails, its error is recorded instead, so that the trial backup can continue.
    """
    try:
        trial.replicas = compare_replicas(request, context)
    except _NOT_FINDINGS:
        raise
    except BkctlError as e:
        trial.comparison_error = str(e)


def _read(
    trial: Trial, source: StoreSource, *, scans: bool
) -> tuple[ScanOutcome, FirstPass | None]:
    """Plan a trial backup and, if `scans` is set, read its data; record the Regions in `trial`.

    Table names are recorded too. Return (what the backup would save, the started check of rows
    against indexes). The check is None if no TiDB tables were scanned.
    """
    _note_regions(trial, source.stores)
    may_have_tables = scans and _note_tables(trial, source.stores)
    source.request = source.with_consistent_end(source.request)
    scope = source.request.scope.checked_of(source.stores.ident.api_version, source.stores.path)
    found = source.check(scope)
    gc = check_gc(source.request, scope, source.stores)
    reading = replace(source.reading(scope), request=gc.request, knows_gc=gc.is_known)
    read = source.plan(reading, found)
    if is_refused(reading, read):
        return refusal_outcome(reading, read), None
    if not scans:
        return outcome_of(reading, read, RunResult(failures=list(read.refused))), None
    # Without its schemas, the check says that it was skipped.
    may_have_tables |= lacks_schemas(read) and has_table_keys(source.stores.sources)
    rows = FirstPass(source, found, reading, read) if may_have_tables and not scope.is_raw else None
    if read.is_damaged:
        reading = allow_omission(reading)
    with contextlib.nullcontext() if rows is None else rows.summing(source.context) as consumer:
        result = _scan(reading, read, source.context, consumer)
        if has_unreadable_keys(reading, result):
            reading = allow_omission(reading)
            result = _scan(reading, read, source.context, consumer)
    trial.newest_ts = 0 if result.newest_ts == MAX_TS else result.newest_ts
    trial.needed_end_ts = end_after_later_commits(reading, result)
    outcome = outcome_of(reading, read, result)
    if rows is not None and (totals := rows.take(result, trial.newest_ts)):
        outcome = replace(outcome, total_kvs=totals[0], total_bytes=totals[1])
    return outcome, rows


def _scan(
    reading: Reading, read: ReadPlan, context: RunContext, consumer: Consumer | None
) -> RunResult:
    """Scan the planned ranges and discard the output. Raise an error for a host or disk failure."""
    with open_storage(_NOWHERE) as storage:
        output = ScanOutput(storage, _NOWHERE, "trial", sst=TEMPORARY_SST, consumer=consumer)
        result = scan_plan(reading, read, output, (), context)
    if result.cancelled:
        raise CancelledError(0)
    for failure in result.failures:
        if failure.kind == LowSpaceError.kind:
            # A LowSpaceError would have the source start all over.
            raise ShortageError(failure.message)
        if failure.host_error is not None:
            raise failure.host_error(failure.message)
    return result


def _note_regions(trial: Trial, stores: Stores) -> None:
    trial.running = frozenset(each.ident.store_id for each in stores.sources if each.is_live)
    trial.stopped = frozenset(each.ident.store_id for each in stores.sources) - trial.running
    trial.outage = outage_of_stores(stores)
    if (regions := stores.regions) is not None and (choices := stores.choices):
        ids = sorted(region.id for region in regions.region_map.regions)
        trial.regions = len(ids)
        trial.without_quorum = tuple(each for each in ids if choices[each].lacking)
        trial.minority = regions.minority
        configs = [choices[each].config for each in ids]
        trial.voters = frozenset(n for each in configs for n in (*each.voters, *each.outgoing))
        trial.most_voters = max((len(each.voters) for each in configs), default=0)


def _note_tables(trial: Trial, stores: Stores) -> bool:
    """Record TiDB's table names in `trial`; return whether there are any, or unreadable ones."""
    if not may_have_schemas_in(stores):
        return False
    try:
        schemas = SchemaReader(partial(latest_pairs, stores.sources))
        names = TableNames.of(schemas.all_tables(keep_unreadable=True))
    except _NOT_FINDINGS:
        raise
    except BkctlError:
        return True  # The row check reports the error, and tables are shown by ID.
    trial.names = names if names.tables else None
    return trial.names is not None
