"""Exports stores as of a moment, be they those of a dead cluster, with no backup in between."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from msgspec.structs import replace

from bkctl.backup.backup import scope_of
from bkctl.backup.completeness import with_states
from bkctl.backup.execute import run_plan
from bkctl.backup.executor import Executor
from bkctl.backup.follow import Base
from bkctl.backup.job import Claimed, Job, RunContext
from bkctl.backup.opening import Opened, open_request
from bkctl.backup.peek import peek_schemas
from bkctl.backup.planning import may_have_schemas_in, plan_reads
from bkctl.backup.replan import plan_and_check, wanted_by
from bkctl.backup.request import BackupRequest
from bkctl.backup.run import RunResult
from bkctl.backup.salvage import take_losses
from bkctl.errors import RangesFailedError, SourceError
from bkctl.regions.plan import BackupRange
from bkctl.repository.archive.coverage import KeySet, UncoveredKeys
from bkctl.restore.export.estimates import Estimates
from bkctl.restore.export.place import check_apart_from_stores
from bkctl.restore.export.placement import POLICIES, policies_of
from bkctl.restore.export.request import ExportRequest
from bkctl.restore.export.schemas import Schemas, read_schemas
from bkctl.restore.export.source import Specify, tables_to_export
from bkctl.restore.export.store_checks import check_clock, check_has_versions, check_mode
from bkctl.storage.base import Storage
from bkctl.tidb.keys import table_of
from bkctl.tidb.schemas import SchemaReader

_Peek = Callable[..., contextlib.AbstractContextManager[SchemaReader]]


class StoreContents:
    """See Contents."""

    backups: tuple[str, ...] = ()

    def __init__(
        self,
        request: BackupRequest,
        export: ExportRequest,
        opened: Opened,
        executor: Executor,
        name: str,
        storage: Storage,
        is_cancelled: Callable[[], bool],
    ) -> None:
        """Plan it; raises what planning a backup does, and RangesFailedError for missing keys."""
        stores = opened.stores
        store_id = stores.ident.store_id if request.store_id is None else request.store_id
        scope = scope_of(request.scope, stores.ident.api_version, stores.path)
        self.notes = list(check_mode(stores, scope))
        check_has_versions(stores, scope)
        found = plan_and_check(opened, wanted_by(request, scope, store_id, is_cancelled))
        stores = opened.stores
        peek = partial(
            peek_schemas,
            stores,
            found.regions,
            scope.end_ts,
            executor,
            work_dir=request.source.work_dir,
            resolves_locks=request.resolve_locks,
            is_cancelled=is_cancelled,
        )
        schemas = Schemas()
        if not scope.is_raw and may_have_schemas_in(stores):
            schemas = self._read_schemas(
                peek, may_be_missing=request.allow_gaps and not export.tables
            )
        self.tables, self.databases = tables_to_export(
            schemas, export, is_raw=scope.is_raw, api_version=scope.api_version
        )
        if policies_of(self.tables.tables):
            with peek(POLICIES) as told:
                schemas = replace(schemas, policies=tuple(told.policies()))
        self.schemas = schemas
        self._is_now = export.is_now
        if self.tables.has_schemas:
            scope = replace(scope, keys=self.tables.keys)
        self.end_ts, self.has_plain_keys = scope.end_ts, scope.has_plain_keys
        job = Job(request, scope, stores, store_id, storage, name, Base(0, "", ""), time.time())
        found, lost = take_losses(job, found, is_cancelled)
        read = plan_reads(job, found, executor.find_changes, lost)
        self.lost = tuple(self._lost(read.lost))
        self.notes += [*read.notes, *self._gaps(read.cover.uncovered, request)]
        self.minority, self.refused = read.minority, read.refused
        self._job, self._read = job, with_states(job, read)
        self.ranges = self._read.ranges
        self._estimates = [Estimates(each) for each in read.reads]
        self.settings = {
            "stores": sorted(source.ident.store_id for source in stores.sources),
            "cluster_id": stores.ident.cluster_id,
            "end_ts": self.end_ts,
        }

    def size_of(self, brange: BackupRange) -> int:
        """See Contents."""
        return self._estimates[brange.view].of(brange)

    def close(self) -> None:
        """Close what `size_of` has opened."""
        for each in self._estimates:
            each.close()

    def run(
        self, storage: Storage, claimed: Claimed, context: RunContext, specify: Specify
    ) -> RunResult:
        """See Contents; raises BkctlError where commits turn out to be newer than `now`."""
        result = run_plan(self._job, self._read, claimed, context, specify)
        if self._is_now and not result.cancelled:
            check_clock(self._job.stores, self.end_ts, result.newest_ts)
        return result

    def _read_schemas(self, peek: _Peek, *, may_be_missing: bool) -> Schemas:
        """TiDB's schemas; where they are missing, and may be, all keys are exported as pairs."""
        try:
            with peek() as schemas:
                return read_schemas(schemas)
        except SourceError as e:
            if not may_be_missing:
                raise
            self.notes.append(f"{e}: if there are any, their rows are exported as keys and values")
            return Schemas()

    def _lost(self, lost: Iterable[UncoveredKeys]) -> Iterator[str]:
        """What damaged files of a store cost."""
        for each in lost:
            table = self.tables.by_id.get(table_of(each.keys.start_key) or 0)
            of = "" if table is None else f"table {table.shown_name}: "
            yield f"{of}keys {KeySet((each.keys,))}: {each.reason}"

    def _gaps(self, uncovered: tuple[UncoveredKeys, ...], request: BackupRequest) -> Iterator[str]:
        """What the stores do not have of the keys."""
        lines: dict[str, None] = {}
        for each in uncovered:
            table = self.tables.by_id.get(table_of(each.keys.start_key) or 0)
            if table is None:
                lines[f"keys {KeySet((each.keys,))} are not here: {each.reason}"] = None
            else:
                lines[f"table {table.shown_name}: not all of it is here: {each.reason}"] = None
        if lines and not request.allow_gaps:
            first = next(iter(lines))
            more = f" (and {len(lines) - 1:,} more)" if len(lines) > 1 else ""
            raise RangesFailedError(f"{first}{more}; --allow-gaps exports what there is")
        yield from lines


@contextlib.contextmanager
def store_contents(
    request: BackupRequest,
    export: ExportRequest,
    name: str,
    storage: Storage,
    executor: Executor,
    is_cancelled: Callable[[], bool],
    notify: Callable[[str], None],
) -> Iterator[StoreContents]:
    """The stores of a request, pinned within the block; raises as `take_backup` does."""
    stores = (each.path for each in (request.source, *request.others))
    check_apart_from_stores(export.to, stores)
    with Opened(partial(open_request, request, executor, is_cancelled, notify)) as opened:
        contents = StoreContents(request, export, opened, executor, name, storage, is_cancelled)
        with contextlib.closing(contents):
            yield contents
