"""Open the stores of a backup request, and check that they support the requested backup."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import AccessError, CorruptionError, SourceError, StoreReadError
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX
from bkctl.process.phases import phase
from bkctl.source.plan.pd_safe_point import record_safe_point
from bkctl.source.plan.proof_scope import begin_proof, prover_of
from bkctl.source.plan.store_kind import require_right_mode, require_tikv_keys
from bkctl.store.open_store import Source
from bkctl.verdict.notice import Notify, routine

if TYPE_CHECKING:
    from typing import Self

    from bkctl.keys import KeySet
    from bkctl.raft.histories import OldDisk
    from bkctl.raft.open_store import OpenStore
    from bkctl.raft.stores import Stores
    from bkctl.source.dispatch.executor import Executor
    from bkctl.source.model.request import SourceRequest

_SAMPLED_VALUES = 100
_EXPIRY_SIZE, _MAX_EXPIRY = 8, 1 << 40


class RenewableStores:
    """A context manager that holds open `stores`, and can take new snapshots of them."""

    def __init__(self, open_stores: Callable[[], Stores]) -> None:
        """Open the TiKV stores with `open_stores`, which is called again for new snapshots."""
        self._open_stores = open_stores
        self.stores = open_stores()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.stores.close()

    def renew(self) -> bool:
        """Take new snapshots if any of the stores is running, and return whether that was done.

        Raise SourceError if a directory now holds a different store, and any error of opening a
        store.
        """
        if not any(source.is_live for source in self.stores.sources):
            return False
        idents = [source.ident for source in self.stores.sources]
        self.stores.close()
        self.stores = self._open_stores()
        if [source.ident for source in self.stores.sources] != idents:
            raise SourceError(
                f"{self.stores.path}: the directory now holds a different store than when the "
                "backup started; run the backup again"
            )
        return True


def open_request(
    request: SourceRequest,
    executor: Executor,
    is_cancelled: Callable[[], bool] = lambda: False,
    notify: Notify = lambda message: None,
    only: KeySet | None = None,
) -> Stores:
    """Snapshot and return the request's stores; `notify` receives warnings about assumed settings.

    A retry passes the encoded keys that it reads as `only`.

    Raise SourceError if a store cannot be backed up, ClusterError if the service GC safe point was
    lost, and any error of the executor.
    """
    from bkctl.raft.salvaged_stores import SalvagedStores
    from bkctl.raft.stores import without_old_disks
    from bkctl.store.snapshot.probe_process import StoreCrashError

    begin_proof(request, only)
    open_current = partial(_open_current, request, executor, is_cancelled)
    try:
        stores = without_old_disks(open_current)
    except StoreCrashError:  # Libraries also crash if one allocation fails. A corrupt file repeats.
        stores = without_old_disks(open_current)
    try:
        _check(stores, request, notify)
        record_safe_point(request, stores)
        # A damaged store may show older Raft positions than its server has in memory.
        if (prover := prover_of(request)) is not None and not isinstance(stores, SalvagedStores):
            prover.refuse_copies(stores.sources, is_cancelled)
    except BaseException:
        stores.close()
        raise
    return stores


def can_repair(request: SourceRequest) -> bool:
    """Return whether opening the stores again in salvage mode may get around corruption."""
    return bool(request.others) and not (request.repairs or request.skips_damaged)


@phase("opening the stores")
def _open_current(
    request: SourceRequest,
    executor: Executor,
    is_cancelled: Callable[[], bool],
    old: Sequence[OldDisk],
) -> Stores:
    """Open the stores that are not `old`; raise OldDisksError if more of them turn out to be."""
    from bkctl.raft.histories import RivalHistoriesError
    from bkctl.source.plan.removed_stores import refuse_removed, settle_by_pd

    with ExitStack() as stack:
        try:
            stores = stack.enter_context(_open_or_repair(request, executor, is_cancelled, old))
        except RivalHistoriesError as e:
            settle_by_pd(e, request.cluster)
            raise
        refuse_removed(stores, request.cluster, has_old=bool(old))
        stack.pop_all()
    return stores


def _open_or_repair(
    request: SourceRequest,
    executor: Executor,
    is_cancelled: Callable[[], bool],
    old: Sequence[OldDisk],
) -> Stores:
    """Open the stores; if one of several cannot be read, open them again in salvage mode."""
    from bkctl.raft.salvaged_stores import NoStoreError
    from bkctl.source.dispatch.executor import NotTheStoreError
    from bkctl.source.dispatch.local_executor import LocalExecutor, has_store_files

    options = (request.source, *request.others)

    def opened(*, repairs: bool) -> Stores:
        own = [replace(each, salvages=True) for each in options] if repairs else options
        open_stores = partial(
            executor.open_stores,
            is_cancelled=is_cancelled,
            selects_replicas=request.selects_replicas,
            allow_minority=request.allow_minority,
            old=old,
        )
        with ExitStack() as stack:
            stores = stack.enter_context(open_stores(own))
            prover = request.source.prover
            proof = stores.proof = None if prover is None else prover.proof
            if prover is None or proof is None or not stores.needs_raft_logs:
                stack.pop_all()
                return stores
        del stores  # Their replica statuses would otherwise be in memory beside the new ones.
        prover.notes.append("all Raft logs were read, because some keys had no proved replica")
        stores = open_stores([replace(each, prover=None) for each in own])
        stores.keep_proof(proof)
        return stores

    if not can_repair(request):
        return opened(repairs=request.repairs)
    try:
        with ExitStack() as stack:
            stores = stack.enter_context(opened(repairs=False))
            if not _is_blocked_by_raft_logs(stores):
                stack.pop_all()
                return stores
        del stores
    except NotTheStoreError:
        raise
    except (CorruptionError, SourceError, StoreReadError, AccessError) as e:
        is_local = isinstance(executor, LocalExecutor)
        if is_local and not all(has_store_files(each.path) for each in options):
            raise
        try:
            return opened(repairs=True)
        except NoStoreError:
            raise e from None
    return opened(repairs=True)


def _is_blocked_by_raft_logs(stores: Stores) -> bool:
    """Return whether replica selection has rejected a Region, and some Raft log is unusable."""
    statuses = (status for source in stores.sources for status in source.replica_statuses)
    return any(each.trouble for each in statuses) and bool(
        stores.regions and stores.regions.refused
    )


def _check(stores: Stores, request: SourceRequest, notify: Notify) -> None:
    scope = request.scope
    stores.require(*((scope.family,) if scope.is_raw else ("write", "lock", "default")))
    if scope.is_raw and (request.skips_damaged or request.repairs):
        # A backup of damaged stores omits this check, which only for RawKV is still reliable.
        require_right_mode(stores.sources, scope)
    for each in stores.old_disks:
        notify(f"{each}; leave it out of the command")
    for source in stores.sources:
        require_tikv_keys(source, scope, is_damaged=request.skips_damaged or request.repairs)
        for warning in source.warnings:
            notify(warning)
        if scope.is_raw and not source.is_ttl_known:
            _require_no_sign_of_ttl(source, notify)


def _require_no_sign_of_ttl(source: OpenStore, notify: Notify) -> None:
    """Raise SourceError unless RocksDB's options and the values stand in for TiKV's TTL setting."""
    problem = f"{source.path}: last_tikv.toml is missing or incomplete"
    if not source.run_on_host(Source.has_rocksdb_options):
        raise SourceError(
            f"{problem}, and so is RocksDB's OPTIONS file, so it is unknown whether RawKV values "
            "end in a TTL; specify --api-version"
        )
    if source.run_on_host(_has_values_with_expiry):
        raise SourceError(
            f"{problem}, and RocksDB's options show no TTL, but the RawKV values look as if they "
            "end in one; specify --api-version v1ttl if TiKV has storage.enable-ttl, or else v1"
        )
    notify(routine(f"{problem}; RocksDB's options and the values show API V1 without TTL"))


def _has_values_with_expiry(source: Source) -> bool:
    """Return whether the first RawKV values end as those of API V1TTL do.

    All of those have an expiry, but a few can have an implausible one.
    """
    records = source.records("default", DATA_PREFIX, DATA_END)
    ends: list[bytes] = []
    with suppress(CorruptionError):  # The scan reports it.
        ends.extend(value[-_EXPIRY_SIZE:] for _, value in islice(records, _SAMPLED_VALUES))
    if any(len(each) < _EXPIRY_SIZE for each in ends):
        return False
    return 2 * sum(int.from_bytes(each, "big") < _MAX_EXPIRY for each in ends) > len(ends)
