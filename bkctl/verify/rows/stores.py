"""Check the rows of stores, with a scan that the caller makes anyway as the first pass.

Stores are not as consistent as a backup: a running one has locks and commits in flight, and a
replica without a quorum can lag. Tables that differ or are locked are therefore read a second time,
from new snapshots and at a timestamp that avoids these effects, and only that result counts.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.tso import IN_FLIGHT, compose
from bkctl.errors import (
    BkctlError,
    CancelledError,
    KeyIsLockedError,
    LowSpaceError,
    ReaderLostError,
)
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.source.gc_check import check_gc
from bkctl.source.interface import PlannedStores, allow_omission
from bkctl.source.results import LOCKED
from bkctl.source.store_imports import loaders_in_stores
from bkctl.source.stores import opened_stores
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END
from bkctl.tidb.values.import_jobs import ONLY_JOB_TABLE, find_job_table
from bkctl.verdict.notice import routine
from bkctl.verify.rows.compare import Summed, TableFindings, combined, judge, summed
from bkctl.verify.rows.locate import located
from bkctl.verify.rows.report import DAMAGED_SCHEMAS, RowReport, Skip, SkippedCheck
from bkctl.verify.rows.scans import scanning, sharing
from bkctl.verify.rows.tables import CheckedTables, tables_in_meta_keys
from bkctl.verify.rows.task import RowCheckPass

if TYPE_CHECKING:
    from bkctl.regions.plan import BackupRange
    from bkctl.source.model.context import Reading, ReadPlan, RunContext
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.planning_steps import CheckedPlan
    from bkctl.source.results import RunResult
    from bkctl.source.stores import StoreSource

_META_KEYS = KeyRange(SCHEMAS, SCHEMAS_END)
# Far more than a working follower lags behind its leader.
_USUAL_LAG = compose(20_000)
_LOCKED_SCHEMAS = "a transaction has locked TiDB's schemas"


class FirstPass:
    """Checks the rows of stores against their indexes, during the caller's scan of plan `read`.

    Scan the plan within `summing`, pass the result to `take`, close the stores, and call `finish`.
    A failure of the check is part of its report, and is not raised.
    """

    def __init__(
        self, source: StoreSource, found: CheckedPlan, reading: Reading, read: ReadPlan
    ) -> None:
        self._reading, self._read = reading, read
        self._is_live = any(each.is_live for each in reading.stores.sources)
        self._tables: CheckedTables | None = None
        self._skipped: list[SkippedCheck] = []
        self._verdicts: dict[int, TableFindings] = {}
        self._report, self._locked, self._newest_ts = RowReport(), NO_KEYS, 0
        try:
            self._tables, self._skipped = _tables(source, found, read, reading.scope.end_ts)
        except (CancelledError, LowSpaceError, ReaderLostError):
            raise  # After the last two, the source starts again.
        except BkctlError as e:
            self._report = _failed(e)

    @contextlib.contextmanager
    def summing(self, context: RunContext) -> Iterator[RowCheckPass | None]:
        """Yield the scan task that hashes rows and indexes, or None if schemas are unreadable."""
        if self._tables is None:
            yield None
            return
        with sharing(self._tables, context, self._reading.request.source.work_dir) as task:
            yield replace(task, reads_all=True)

    def take(self, result: RunResult, newest_ts: int) -> tuple[int, int] | None:
        """Compare each table with its indexes from the scan's `result`, and keep the findings.

        `newest_ts` is the stores' newest commit. Return the (count, bytes) of the scanned key-value
        pairs, or None if the schemas were unreadable and nothing was checked.
        """
        self._newest_ts = newest_ts
        if self._tables is None:
            return None
        sums = summed(PlannedStores(self._reading, self._read), result)
        self._verdicts = _verdicts(self._tables, sums, self._read)
        self._report = RowReport(errors=tuple(sums.totals.errors.values()))
        if self._is_live:
            self._locked = _keys(e.backup_range for e in result.failures if e.kind == LOCKED)
        return sums.totals.kvs, sums.totals.size

    def finish(self, request: SourceRequest, context: RunContext) -> RowReport:
        """Return the report, after reading mismatched or locked tables again from new snapshots."""
        again = {
            table_id: each
            for table_id, each in self._verdicts.items()
            if each.suspects or any(map(self._locked.meets, each.keys.ranges))
        }
        is_blocked = self._is_live and self._report.obstacle == _LOCKED_SCHEMAS
        kept = [each for table_id, each in self._verdicts.items() if table_id not in again]
        first = self._report
        if not (again or is_blocked):
            return combined([first, *(each.report for each in kept)], self._skipped)
        context.notify(routine("reading the tables that differ or were locked again"))
        request = replace(request, scope=replace(request.scope, end_ts=self._second_ts(again)))
        try:
            with opened_stores(request, context, partial(_check_again, again)) as second:
                reports = [second] if is_blocked else [first, second]
        except CancelledError:
            raise
        except BkctlError as e:
            if is_blocked:
                return _failed(e)
            errors = () if isinstance(e, KeyIsLockedError) else (str(e),)
            reports = [first, RowReport(errors=errors)]
            for each in again.values():
                report = replace(each.report, mismatches=tuple(e.finding for e in each.suspects))
                reports.append(_unconfirmed(report) if self._is_live or each.may_lag else report)
        return combined([*reports, *(each.report for each in kept)], self._skipped)

    def _second_ts(self, again: dict[int, TableFindings]) -> int:
        """Return the timestamp at which to read the tables in `again` a second time.

        It is old enough for its commits to have reached the replicas, and recent enough that GC is
        unlikely to have passed it.
        """
        end_ts = self._reading.scope.end_ts
        may_lag = any(each.may_lag for each in again.values())
        if self._newest_ts and (may_lag or self._is_live):
            # Unlike this machine's clock, a commit cannot be ahead of PD.
            end_ts = max(min(end_ts, self._newest_ts) - (_USUAL_LAG if may_lag else 0), 1)
        if self._is_live:
            return max(end_ts, compose(int(time.time() * 1000)) - IN_FLIGHT)
        return end_ts


class _DamagedSchemasError(BkctlError):
    """An error raised if some of TiDB's meta keys are missing, lost or uncertain."""


def _failed(error: BkctlError) -> RowReport:
    if isinstance(error, KeyIsLockedError):
        return RowReport(obstacle=_LOCKED_SCHEMAS)
    if isinstance(error, _DamagedSchemasError):
        return RowReport(obstacle=DAMAGED_SCHEMAS)
    return RowReport(obstacle="TiDB's schemas could not be read", errors=(str(error),))


def lacks_schemas(read: ReadPlan) -> bool:
    """Return whether some of TiDB's meta keys are missing, lost or uncertain in a plan."""
    damaged = KeySet.of(each.keys for each in (*read.lost, *read.uncertain, *read.cover.uncovered))
    return (damaged | _keys(each.backup_range for each in read.refused)).meets(_META_KEYS)


def _tables(
    source: StoreSource, found: CheckedPlan, read: ReadPlan, ts: int, ids: Collection[int] = ()
) -> tuple[CheckedTables, list[SkippedCheck]]:
    """Read the stores' schemas as of `ts`, and return (tables to check, checks to skip).

    `ids` selects the tables; if it is empty, all are selected. Raise _DamagedSchemasError if TiDB's
    meta keys are incomplete.
    """
    if lacks_schemas(read):
        raise _DamagedSchemasError(DAMAGED_SCHEMAS)
    with source.schemas(found, ts) as schemas:
        job_table = find_job_table(schemas.all_tables(ONLY_JOB_TABLE, keep_unreadable=True))
        return tables_in_meta_keys(schemas, loaders_in_stores(source, found, ts, job_table), ids)


def _check_again(first: dict[int, TableFindings], source: StoreSource) -> RowReport:
    """Check tables against their indexes a second time, and report examples of faulty rows.

    `first` maps the IDs of these tables to their first results. If it is empty, check all tables.
    """
    scope = source.request.scope.checked_of(source.stores.ident.api_version, source.stores.path)
    found = source.check(scope)
    gc = check_gc(source.request, scope, source.stores)
    reading = replace(
        source.reading(scope), request=gc.request, knows_gc=gc.is_known, keeps_files=True
    )
    read = source.plan(reading, found)
    tables, skipped = _tables(source, found, read, scope.end_ts, first)
    planned = PlannedStores(allow_omission(reading), read)
    with scanning(planned, tables, source.context, reading.request.source.work_dir) as scan:
        keys = KeySet.of(keys for table in tables for keys in table.keys.ranges)
        result = scan(keys)
        sums = summed(planned, result)
        verdicts = _verdicts(tables, sums, read)
        sure = located(planned, [each for each in verdicts.values() if not each.may_lag], scan)
        unsure = located(planned, [each for each in verdicts.values() if each.may_lag], scan)
    failures = (
        each.message
        for each in result.failures
        if each.kind != LOCKED and keys & _keys([each.backup_range])
    )
    errors = RowReport(errors=(*failures, *sums.totals.errors.values()))
    skipped += (
        SkippedCheck(e.place, Skip.INCOMPLETE) for k, e in first.items() if k not in verdicts
    )
    return combined([sure, _unconfirmed(unsure), errors], skipped)


def _verdicts(tables: CheckedTables, sums: Summed, read: ReadPlan) -> dict[int, TableFindings]:
    """Compare each table's rows with its indexes, and return the results by table ID.

    `may_lag` is set for a table whose data or schema is in a Region without a Raft quorum.
    """
    ids = set(read.minority)
    minority = _keys(each for each in read.plan.ranges if each.region.id in ids)
    has_old_schemas = minority.meets(_META_KEYS)
    verdicts = {}
    for verdict in judge(tables, sums):
        own = replace(verdict.report, counters=()) if has_old_schemas else verdict.report
        may_lag = has_old_schemas or any(map(minority.meets, verdict.keys.ranges))
        verdicts[verdict.table_id] = replace(verdict, report=own, may_lag=may_lag)
    return verdicts


def _unconfirmed(report: RowReport) -> RowReport:
    return replace(report, mismatches=(), unconfirmed=report.mismatches)


def _keys(ranges: Iterable[BackupRange]) -> KeySet:
    return KeySet.of(KeyRange(each.raw_start_key, each.raw_end_key) for each in ranges)
