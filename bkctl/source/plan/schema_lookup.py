"""Read TiDB's schemas from the stores before planning, to resolve table names and filters.

The TiDB meta keys are backed up like any other keys, at the same timestamp and by the same workers,
into a private temporary directory that is removed after they are read.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.cluster.stores import Stores
from bkctl.errors import (
    BkctlError,
    CancelledError,
    CorruptionError,
    KeyIsLockedError,
    LowSpaceError,
    SourceError,
    UsageError,
)
from bkctl.process.events import Listener
from bkctl.process.files.trees import remove_folder
from bkctl.process.folders import PrivateFolder
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.key_set import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.source.dispatch.dispatcher import BackupRun, FairShares, RunResult
from bkctl.source.dispatch.executor import Executor
from bkctl.source.dispatch.lock_retry import LOCKED
from bkctl.source.model.context import RunContext
from bkctl.source.model.key_coverage import compute_coverage, limited_to
from bkctl.source.plan.assigned_plan import describe_repairs
from bkctl.source.plan.build_plan import Regions, find_refused, plan_regions, view_of
from bkctl.source.plan.open_stores import RenewableStores, can_repair, open_request
from bkctl.source.plan.replan import build_plan_input, plan_and_check
from bkctl.source.plan.retries import (
    retry_corrupt_ranges,
    retry_locked_ranges,
    retry_on_other_hosts,
    retry_on_other_replicas,
)
from bkctl.source.plan.tidb_safe_point import check_stored_safe_point
from bkctl.source.worker.messages import DEFAULT_SST_MAX_SIZE, BackupTask
from bkctl.sst.write.writer import Compression
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END

if TYPE_CHECKING:
    from pathlib import Path

    from bkctl.codec.cipher import Cipher
    from bkctl.regions.plan import BackupRange
    from bkctl.source.model.request import BackupRequest

_FOLDER, _NAME = "bkctl-schemas-", "schemas"


@contextlib.contextmanager
def open_store_schemas(
    stores: Stores,
    regions: Regions,
    end_ts: int,
    executor: Executor,
    window: tuple[bytes, bytes] = (SCHEMAS, SCHEMAS_END),
    *,
    work_dir: Path | None = None,
    resolves_locks: bool = False,
    is_cancelled: Callable[[], bool] = lambda: False,
    request: BackupRequest | None = None,
    notify: Callable[[str], None] = lambda message: None,
) -> Iterator[SchemaReader]:
    """Yield a reader of TiDB's table definitions in the stores, as of the timestamp `end_ts`.

    `window` is the range of TiDB meta keys to read. Raise SourceError if the stores lack part of
    that range, KeyIsLockedError if a transaction has locked a key in it, and CorruptionError if its
    data is corrupt. With `request`, locks are resolved and waited for as that request specifies,
    and the keys of a lost host are read from the other stores; `notify` then receives messages.
    """
    if not executor.reaches_local_files:
        raise UsageError(
            "table names cannot be resolved for stores on other machines with --executor; use "
            "--topology, or remove --filter and specify keys by table ID, such as t100_r500"
        )
    context = RunContext(executor, Listener(), is_cancelled, notify)
    with PrivateFolder(_FOLDER, work_dir) as folder:
        copy = _SchemaCopy(
            window, end_ts, folder, _cipher(stores), resolves_locks, context, request
        )
        result = copy.read(stores, regions)
        if request is not None and result.failures:
            result = copy.retry(result, stores, request)
        if result.cancelled:
            raise CancelledError(0)
        for failure in result.failures:
            if failure.kind == LowSpaceError.kind:
                raise LowSpaceError(failure.message)
            message = f"TiDB's schemas cannot be read: {failure.message}"
            raise KeyIsLockedError(message) if failure.kind == LOCKED else BkctlError(message)
        with open_storage(copy.storage) as storage:
            yield SchemaReader(
                BackupSnapshot(BackupDir(storage, copy.name), result.files, copy.cipher).pairs
            )


class _SchemaCopy(Struct):
    """A temporary backup of the TiDB meta keys in `window`, of which each attempt is a new copy."""

    window: tuple[bytes, bytes]
    end_ts: int
    folder: Path
    cipher: Cipher | None
    resolves_locks: bool
    context: RunContext
    request: BackupRequest | None
    attempt: int = 0

    @property
    def storage(self) -> StorageSpec:
        return StorageSpec("local", path=str(self.folder / "files"))

    @property
    def name(self) -> str:
        return f"{_NAME}-{self.attempt}"

    def read(self, stores: Stores, regions: Regions) -> RunResult:
        """Copy the keys from `stores`; raise SourceError if the stores lack some of them."""
        store_id, executor = stores.ident.store_id or None, self.context.executor
        plan = plan_regions(regions, self.window, store_id, is_raw=False)
        refused = find_refused(plan, regions, stores, store_id)
        keys = KeySet((KeyRange(*self.window),))
        uncovered = compute_coverage(plan, keys, 0, is_raw=False).uncovered
        damage = regions.assignment
        if damage is not None and refused and refused[0].kind == CorruptionError.kind:
            raise CorruptionError(f"TiDB's schemas cannot be read: {refused[0].message}")
        if stores.ident.api_version != API_V1 or refused or uncovered:
            reason = (
                refused[0].message if refused else uncovered[0].reason if uncovered else "API V2"
            )
            raise SourceError(
                f"{stores.path}: cannot resolve table names, because TiDB's schemas (the keys "
                f"with the prefix 'm') cannot be read from this store: {reason}; specify keys by "
                "table ID instead, such as t100_r500"
            )
        if damage is not None and damage.lost:
            readable = ALL_KEYS - KeySet.of(each.keys for each in damage.lost)
            plan = limited_to(plan, readable, is_raw=False)
        cluster = None if self.request is None else self.request.cluster
        task = BackupTask(
            views=tuple(view_of(source, source.ident.store_id) for source in stores.sources),
            start_ts=0,
            end_ts=self.end_ts,
            is_raw=False,
            family="default",
            compression=Compression("lz4"),
            sst_max_size=DEFAULT_SST_MAX_SIZE,
            storage=self.storage,
            name=self.name,
            staging=self.folder,
            decides_locks=self.resolves_locks,
            cipher=self.cipher,
            bypassed=() if cluster is None else tuple(sorted(cluster.bypassed_at(self.end_ts))),
        )
        if self.resolves_locks:
            task = executor.route_locks(task, plan.ranges, stores, None)

        def run(ranges: list[BackupRange]) -> RunResult:
            executor.staff(len(ranges))
            shares, is_cancelled = FairShares(ranges, executor), self.context.is_cancelled
            return BackupRun(executor, task, shares, Listener(), is_cancelled=is_cancelled).run()

        return retry_on_other_replicas(
            run(list(plan.ranges)), damage.current if damage else (), run
        )

    def retry(self, first: RunResult, stores: Stores, request: BackupRequest) -> RunResult:
        """Copy all keys again while a lost host, corruption or a transaction lock is in the way.

        Return the newest copy if it is complete, and otherwise a result with the failures.
        """
        newest, context = first, self.context

        def again(_: list[BackupRange]) -> RunResult:
            nonlocal newest
            newest = self._read_new_snapshots(request)
            return RunResult(failures=list(newest.failures), cancelled=newest.cancelled)

        elsewhere = partial(
            retry_on_other_hosts, again=again, context=context, attempts=len(stores.sources)
        )
        result = replace(first, failures=list(first.failures))
        is_corrupt = any(each.kind == CorruptionError.kind for each in first.failures)
        if is_corrupt and can_repair(request, context.executor):
            request = replace(request, repairs=True)
            result = retry_corrupt_ranges(result, again)
        result = retry_locked_ranges(
            elsewhere(result),
            request,
            stores,
            self.end_ts,
            lambda locked, _: elsewhere(again(locked)),
            context,
        )
        return result if result.cancelled or (newest.failures and result.failures) else newest

    def _read_new_snapshots(self, request: BackupRequest) -> RunResult:
        remove_folder(self.folder / "files" / self.name)
        self.attempt += 1
        executor, is_cancelled = self.context.executor, self.context.is_cancelled
        start_key, end_key = self.window
        scope = replace(request.scope, end_ts=self.end_ts, start_key=start_key, end_key=end_key)
        with RenewableStores(partial(open_request, request, executor, is_cancelled)) as opened:
            check_stored_safe_point(request, scope, opened.stores)
            store_id = request.store_id or opened.stores.ident.store_id
            found = plan_and_check(opened, build_plan_input(request, scope, store_id, is_cancelled))
            if found.regions.assignment is not None and not request.source.salvages:
                for message in describe_repairs(found.regions.assignment):
                    self.context.notify(message)
            return self.read(opened.stores, found.regions)


def _cipher(stores: Stores) -> Cipher | None:
    """Return a random cipher if any store is encrypted, so that no plaintext is written to disk."""
    if not any(source.is_encrypted for source in stores.sources):
        return None
    from bkctl.codec.cipher import random_cipher

    return random_cipher()
