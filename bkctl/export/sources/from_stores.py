"""Exports rows directly from stores as of a timestamp, even if their cluster is offline."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from bkctl.codec.tso import format_ts, is_in_future
from bkctl.errors import Advice, BkctlError, GcPassedError, UsageError
from bkctl.export.loading.placement_policy import policies_of
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.schemas import Schemas, read_schemas
from bkctl.export.output.check_destination import check_apart_from_stores
from bkctl.export.sources.schema_choice import choose_schemas
from bkctl.export.sources.source import Contents, tables_to_export
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import DATA_PREFIX, MAX_TS
from bkctl.raft.stores import Stores
from bkctl.regions.spans import Span
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys, disjoint_lost_keys
from bkctl.repository.read.table_key_ranges import key_selector
from bkctl.source.cluster_time import newest_commit
from bkctl.source.gc_check import (
    accept_gc_passed,
    check_has_history,
    check_restore_finished,
    check_unread_safe_point,
    stored_safe_point,
)
from bkctl.source.interface import PlannedStores
from bkctl.source.model.context import RunContext
from bkctl.source.model.output import ScanOutput
from bkctl.source.model.request import SourceRequest
from bkctl.source.model.scope import Scope
from bkctl.source.planning_steps import (
    Regions,
    digest_of_keys,
    may_have_schemas_in,
    require_right_mode,
)
from bkctl.source.recovery_point import with_store_states
from bkctl.source.results import RunResult
from bkctl.source.store_imports import loaders_in_stores
from bkctl.source.stores import StoreSource, holding_gc, opened_stores
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.settings.cluster_settings import read_resource_groups
from bkctl.tidb.settings.resource_groups import ResourceGroup
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import POLICIES, SCHEMA_KEYS, hash_range, table_of
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice

_Peek = Callable[..., contextlib.AbstractContextManager[SchemaReader]]
_RAW_KEYS = DATA_PREFIX + b"r"
_RAW_KEYS_END = DATA_PREFIX + b"s"


class StoreContents(Contents):
    """TiKV stores as the source of an export, with the tables selected from them."""

    source: PlannedStores

    def __init__(self, export: ExportRequest, source: StoreSource) -> None:
        """Select the tables and key ranges to export from the stores.

        Raise RangesFailedError if the stores are missing key ranges and gaps are not allowed.
        """
        request, stores = source.with_consistent_end(source.request), source.stores
        scope = request.scope.checked_of(stores.ident.api_version, stores.path)
        self.notes = list(check_mode(stores, scope))
        _check_reached(request, stores, scope)
        check_has_history(stores, scope, needs_start=False)
        request = source.request = check_restore_finished(request, stores, scope)
        try:
            check_has_versions(stores, scope)
            _hold_gc(request, stores)
        except GcPassedError as e:
            if export.resume and export.is_now and not request.skips_damaged:
                raise GcPassedError(
                    f"cannot resume the export as of {format_ts(scope.end_ts)}, because GC has "
                    "passed that time; remove --resume, and specify another --to"
                ) from None
            if not request.skips_damaged:
                purpose = "To get the versions that are still on disk, as uncertain keys"
                e.advising(Advice(purpose, {"skip_damaged": True}))
                raise
            request = source.request = accept_gc_passed(request, e)
        found = source.check(scope)
        stores, peek = source.stores, partial(source.schemas, found, scope.end_ts)
        read_own = partial(_read_schemas, peek, stores, scope, export.tables)
        schemas = choose_schemas(export, read_own, stores.ident.cluster_id, scope.end_ts)
        loaders = loaders_in_stores(source, found, scope.end_ts, schemas.job_table)
        schemas = schemas.with_loaders(loaders)
        if request.uncertain or any(_damaged_schemas(found.regions, stores, scope)):
            schemas = replace(schemas, may_lack_tables=not scope.is_raw)
        self.tables, self.databases = tables_to_export(
            schemas, export, is_raw=scope.is_raw, api_version=scope.api_version
        )
        if export.borrowed is None and policies_of(self.tables.tables):
            with peek(POLICIES) as reader:
                schemas = replace(schemas, policies=tuple(reader.policies()))
        self.schemas, self._groups = schemas, list[ResourceGroup]()
        self._group_problems: list[str] = []
        if export.accounts:
            with peek(hash_range(b"ResourceGroups"), may_omit=export.skips_damaged) as reader:
                self._groups += read_resource_groups(reader.records, self._group_problems)
        self._is_now = export.is_now
        if self.tables.has_schemas or self.tables.skips_meta:
            scope = replace(scope, keys=self.tables.keys)
        reading = replace(source.reading(scope), may_omit=request.skips_damaged)
        read = source.plan(reading, found)
        lost_schemas, doubted_schemas = _damaged_schemas(found.regions, stores, scope)
        self.lost = (*self._lost(read.lost), *lost_schemas)
        self.doubted = (*self._lost(read.uncertain, "uncertain keys"), *doubted_schemas)
        self._planned = self.lost, self.doubted
        self.notes += [*read.repairs, *read.notes]
        self._check_gaps(self._gaps(read.cover.uncovered), export)
        self.minority, self._stores = read.minority, reading.stores
        self.source = PlannedStores(reading, with_store_states(reading, read))
        self.settings = {
            "stores": sorted(source.ident.store_id for source in stores.sources),
            "cluster_id": stores.ident.cluster_id,
            "end_ts": scope.end_ts,
        }
        if read.lost or read.uncertain:
            # A resumed export must not keep files that were written with other keys missing.
            self.settings["lost_keys"] = digest_of_keys((*read.lost, *read.uncertain))

    def close(self) -> None:
        """Close the store files that were opened to estimate the sizes of key ranges."""
        self.source.close()

    def resource_groups(self, problems: list[str]) -> list[ResourceGroup]:
        problems += self._group_problems
        return self._groups

    def run(self, output: ScanOutput, finished: Sequence[Span], context: RunContext) -> RunResult:
        """Export the unfinished key ranges from the stores.

        When exporting stopped stores as of the current time, raise BkctlError if they have commits
        that are later than this machine's clock.
        """
        result = self.source.scan(output, finished, context)
        self.lost = (*self._planned[0], *self._lost(result.lost))
        self.doubted = (*self._planned[1], *self._lost(result.uncertain, "uncertain keys"))
        self.notes += [each for each in dict.fromkeys(result.repairs) if each not in self.notes]
        if self._is_now and not result.cancelled:
            check_clock(self._stores, self.source.scope.end_ts, result.newest_ts)
        return result

    def _lost(self, lost: Iterable[UncoveredKeys], what: str = "keys") -> Iterator[str]:
        """Yield a message for each key range that is lost or uncertain."""
        for each in lost:
            table = self.tables.by_id.get(table_of(each.keys.start_key) or 0)
            prefix = "" if table is None else f"table {table.shown_name}: "
            yield f"{prefix}{what} {KeySet((each.keys,))}: {each.reason}"

    def _gaps(self, uncovered: Iterable[UncoveredKeys]) -> Iterator[Notice]:
        """Yield a notice for each table or key range to export that the stores are missing."""
        found: dict[tuple[str, str], list[KeyRange]] = {}
        for each in uncovered:
            what = f"keys {KeySet((each.keys,))}"
            if table := self.tables.by_id.get(table_of(each.keys.start_key) or 0):
                what = f"table {table.shown_name}: some of its rows"
            found.setdefault((what, each.reason), []).append(each.keys)
        for (what, reason), keys in found.items():
            yield Notice(Kind.NOT_IN_STORES, {"what": what, "reason": reason}, KeySet.of(keys))


def _read_schemas(peek: _Peek, stores: Stores, scope: Scope, wanted: TableFilter | None) -> Schemas:
    """Read TiDB's table schemas from the stores; `peek` opens the reader for their meta keys."""
    if scope.is_raw or not may_have_schemas_in(stores):
        return Schemas()
    with peek() as schemas:
        return read_schemas(schemas, wanted)


def _damaged_schemas(regions: Regions, stores: Stores, scope: Scope) -> tuple[list[str], list[str]]:
    """Return messages for the lost parts of TiDB's schemas, and for the uncertain ones.

    An export does not read the rows of a table whose definition is missing, so it has to say so.
    """

    def describe(what: str, ranges: Sequence[UncoveredKeys]) -> list[str]:
        return [
            f"TiDB's schemas: {what} {KeySet((each.keys,))}: tables may be missing or have "
            f"outdated definitions: {each.reason}"
            for each in disjoint_lost_keys(ranges, SCHEMA_KEYS)
        ]

    found = regions.assignment
    if found is None or not regions.skips_damaged or scope.is_raw:
        return [], []
    if not may_have_schemas_in(stores) and scope.keys is None:
        return [], []
    return describe("keys", found.lost), describe("uncertain keys", found.uncertain)


@contextlib.contextmanager
def store_contents(
    request: SourceRequest, export: ExportRequest, context: RunContext
) -> Iterator[StoreContents]:
    """Open the TiKV stores named in `request`, and yield them as the source of an export.

    This is a context manager that closes the stores on exit. It raises the same errors as opening
    the stores for a backup.
    """
    stores = (each.path for each in (request.source, *request.others))
    check_apart_from_stores(export.to, stores)
    request = replace(request, select_keys=key_selector(export.tables))
    with (
        holding_gc(request),
        opened_stores(request, context, partial(StoreContents, export)) as contents,
        contextlib.closing(contents),
    ):
        yield contents


def check_mode(stores: Stores, scope: Scope) -> Iterator[str]:
    """Check that the `--raw` option suits the data in the stores: RawKV or transactional.

    Raise UsageError if it does not. Without `--raw` on TiKV API V2, yield a warning if the export
    may leave out RawKV data.
    """
    if scope.is_raw:
        require_right_mode(stores.sources, scope)
        return
    files = [file for source in stores.sources for file in source.live_files()]
    has_transactions = any(
        file.family == "write" and file.largest_key >= DATA_PREFIX for file in files
    )
    # In API V1, transactional values and RawKV data share the default CF.
    start, end = DATA_PREFIX, b""
    if scope.api_version == API_V2:
        start, end = _RAW_KEYS, _RAW_KEYS_END
    has_values = any(
        file.family == "default"
        and file.largest_key >= start
        and (not end or file.smallest_key < end)
        for file in files
    )
    if not has_transactions and has_values:
        raise UsageError(
            f"{stores.path}: the store has only RawKV data and no transactional data"
        ).advising(Advice("To export that", {"raw": True}))
    if has_values and scope.api_version == API_V2:
        yield (
            f"{stores.path}: the store may also have RawKV data; export that separately with --raw"
        )


def _hold_gc(request: SourceRequest, stores: Stores) -> None:
    """Set a service GC safe point for the export if PD is used; raise GcPassedError if too late."""
    if request.gc_hold is None:
        return
    try:
        request.gc_hold.begin(stores.ident.cluster_id, 0, request.scope.end_ts)
    except GcPassedError:
        raise GcPassedError(
            f"{stores.path}: cannot export as of {format_ts(request.scope.end_ts)}: the GC safe "
            "point in PD is later, so older row versions may have been garbage-collected. Specify "
            "a later --at, or export a backup from that time"
        ) from None


def check_has_versions(stores: Stores, scope: Scope) -> None:
    """Raise UsageError if garbage collection may have removed row versions that the export needs.

    This is the case if the export timestamp is older than TiDB's GC safe point.
    """
    if scope.has_plain_keys:
        return
    point = max(stored_safe_point(stores) or 0, stores.pd_safe_point or 0)
    if not point and stores.pd_safe_point is None:
        check_unread_safe_point(scope, stores)
    if point > scope.end_ts:
        raise GcPassedError(
            f"{stores.path}: cannot export as of {format_ts(scope.end_ts)}: the GC safe point is "
            f"{format_ts(point)}, so older row versions may have been garbage-collected. Specify "
            "a later --at, or export a backup from that time"
        )


def _check_reached(request: SourceRequest, stores: Stores, scope: Scope) -> None:
    """Raise UsageError if running stores can still commit before the end, by every clock."""
    end_ts, settled = scope.end_ts, request.cluster and request.cluster.settled
    if (
        not scope.has_plain_keys
        and (settled.ts if settled else 0) < end_ts < MAX_TS
        and is_in_future(end_ts, time.time())
        and any(source.is_live for source in stores.sources)
        and newest_commit(stores, end_ts) < end_ts
    ):
        raise UsageError(
            f"cannot export as of {format_ts(end_ts)}: that is in the future, and TiKV is running. "
            "Check the time and its zone, or omit --at"
        )


def check_clock(stores: Stores, end_ts: int, newest_ts: int) -> None:
    """Raise BkctlError if stopped stores have commits later than this machine's current time.

    The clock is then wrong, and the export has missed the most recent commits.
    """
    if newest_ts in (0, MAX_TS) or newest_ts <= end_ts:
        return
    is_stopped = not any(source.is_live for source in stores.sources)
    if is_stopped and is_in_future(newest_ts, time.time()):
        commit_time = format_ts(newest_ts)
        raise BkctlError(
            f"{stores.path}: the export is missing the latest commits: the store has commits at "
            f"{commit_time}, which is ahead of this machine's clock. Export again to another --to "
            f"with --at {newest_ts}"
        )
