"""Read stores as of a timestamp, on this machine or on their own hosts.

    (compare the replicas) → open → check the Regions → read the schemas → plan → scan

A consumer gets a `StoreSource` from `Attempts` or `opened_stores`, and takes the steps
that it needs.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.errors import LowSpaceError, ReaderLostError, UsageError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.process.folders import PrivateFolder
from bkctl.raft.salvaged_stores import SalvagedStores, open_salvaged_stores
from bkctl.source.cluster_time import limit_by_commits
from bkctl.source.consistent_end import ending_by, limit_of
from bkctl.source.dispatch.local_executor import LocalExecutor, check_store
from bkctl.source.dispatch.lost_readers import LostReaders
from bkctl.source.model.context import Reading, ReadPlan, RunContext
from bkctl.source.plan.build_plan import CheckedPlan, plan_reads
from bkctl.source.plan.damaged_store import find_corruption_losses
from bkctl.source.plan.open_stores import RenewableStores, open_request
from bkctl.source.plan.proof_scope import UnaskedKeysError, require_asked
from bkctl.source.plan.replan import plan_and_check
from bkctl.source.scan.retry.released_files import (
    STALLED,
    Renewals,
    UnprotectedError,
    have_released,
    require_gc_held,
)
from bkctl.store.datadir.log_cache import CACHE_PREFIX, LogCache
from bkctl.store.open_store import SourceOptions
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END

if TYPE_CHECKING:
    from bkctl.raft.stores import Stores
    from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.model.scope import Scope
    from bkctl.tidb.schema.meta_reader import SchemaReader


class StoreSource:
    """Snapshots of the stores of `request`, with their Raft logs applied.

    `is_renewed` means that they replace earlier snapshots, which gave up their files because disk
    space ran low.
    """

    def __init__(self, request: SourceRequest, context: RunContext, *, is_renewed: bool) -> None:
        self.request, self.context, self._is_renewed = request, context, is_renewed
        self.start_time = time.time()
        self._limit_by_commits = MAX_TS
        self._omitted: list[UncoveredKeys] = []
        self._opened = RenewableStores(
            partial(open_request, request, context.executor, context.is_cancelled, context.notify)
        )
        self.request = request.for_stores(self.stores)

    def close(self) -> None:
        """Release the snapshots."""
        self.stores.close()

    @property
    def stores(self) -> Stores:
        """The current snapshots, which `check` and `refresh` can replace."""
        return self._opened.stores

    @property
    def store_id(self) -> int:
        """The store ID that the user specified, or else the store's own; 0 for several stores."""
        given = self.request.store_id
        return self.stores.ident.store_id if given is None else given

    def refresh(self) -> None:
        """Take new store snapshots if low disk space has made the current ones give up their files.

        That can happen during a long wait.
        """
        self._is_renewed |= have_released(self.stores) and self._opened.renew()

    @property
    def latest_end(self) -> int:
        """The latest timestamp as of which the snapshots have only whole transactions."""
        return min(limit_of(self.request, self.stores, self.start_time), self._limit_by_commits)

    def consistent(self, scope: Scope, *, may_move: bool) -> Scope:
        """Return `scope` with an end of at most `latest_end`; this may take new snapshots.

        Raise UsageError if the end is later and may not move.
        """
        limit, cluster = self.latest_end, self.request.cluster
        scope = ending_by(scope, limit, self.context.notify, may_move=may_move)
        if limit == MAX_TS or (cluster is not None and cluster.settled is not None):
            return scope
        if (limit := limit_by_commits(self._opened, scope.end_ts, self.start_time)) == MAX_TS:
            return scope
        cause = "this machine's clock is ahead of the cluster's commits"
        remedy = "Correct the clock, or specify --pd"
        if not may_move or scope.start_ts > limit:
            raise UsageError(
                f"cannot read running stores as of {format_ts(scope.end_ts)}: {cause}, and "
                f"transactions after {format_ts(limit)} may be incomplete. {remedy}"
            )
        self.context.notify(f"{cause}, so the stores are read as of {format_ts(limit)}. {remedy}")
        self._limit_by_commits = limit
        return replace(scope, end_ts=limit)

    def with_consistent_end[Request: SourceRequest](self, request: Request) -> Request:
        """Return `request` with the scope that `consistent` makes of its own."""
        return replace(request, scope=self.consistent(request.scope, may_move=request.ends_now))

    def check(self, scope: Scope) -> CheckedPlan:
        """Return the key ranges to read for `scope`, checked against the stores' Region metadata.

        If that metadata contradicts the Region map, planning is repeated with new store snapshots.
        """
        return plan_and_check(
            self._opened, self.request, scope, self.store_id, self.context.is_cancelled
        )

    def check_schemas(self) -> CheckedPlan:
        """Return the key ranges to read for TiDB's meta keys; this may take new snapshots."""
        return self.check(replace(self.request.scope, start_key=SCHEMAS, end_key=SCHEMAS_END))

    def reading(self, scope: Scope) -> Reading:
        """Return the settings for a full read of `scope` in the current snapshots."""
        return Reading(
            request=self.request,
            scope=scope,
            stores=self.stores,
            store_id=self.store_id,
            start_time=self.start_time,
        )

    def schemas(
        self,
        found: CheckedPlan,
        end_ts: int,
        window: tuple[bytes, bytes] = (SCHEMAS, SCHEMAS_END),
        *,
        may_omit: bool = False,
    ) -> contextlib.AbstractContextManager[SchemaReader]:
        """Open a reader of TiDB's schemas, from the meta keys in `window` as of `end_ts`.

        `found` has the Regions of those keys. Raise the same errors as `open_store_schemas`.

        With `may_omit`, unreadable meta keys are left out. A later call of `plan` lists them as
        lost even if they are readable by then, because the tables were selected without them.
        """
        # Imported late, because it loads NumPy.
        from bkctl.source.schema_lookup import open_store_schemas

        reading = self.reading(replace(self.request.scope, start_ts=0, end_ts=end_ts))
        return open_store_schemas(
            replace(reading, may_omit=may_omit),
            found.regions,
            self.context,
            window,
            self._omitted.extend,
        )

    def plan(self, reading: Reading, found: CheckedPlan) -> ReadPlan:
        """Decide where each key is read, and which keys are missing, lost or uncertain."""
        if self.request.select_keys is not None:
            require_asked(self.stores.proof, reading.scope)
        if self._is_renewed:
            require_gc_held(reading, self.stores, is_claimed=False)
        found, lost = find_corruption_losses(reading, found)
        return plan_reads(reading, found, (*lost, *self._omitted))


@contextlib.contextmanager
def holding_gc(request: SourceRequest) -> Iterator[int]:
    """Keep the request's service GC safe point, if it has one, during the block.

    Enter the block before any store is opened. Yield PD's cluster ID, or 0 without a PD.
    """
    if request.gc_hold is None:
        yield 0
        return
    with request.gc_hold as hold:
        yield hold.reserve((request.scope.start_ts, request.scope.end_ts))


@contextlib.contextmanager
def log_cache(work_dir: Path | None, *, is_local: bool) -> Iterator[LogCache]:
    """Yield a cache with which a stopped store's logs are read only once during the block.

    Unless the stores are local, each host supplies the directory.
    """
    from bkctl.codec.encryption.cipher import (
        random_cipher,  # It loads OpenSSL, which most runs do not need.
    )

    with PrivateFolder(CACHE_PREFIX, work_dir) if is_local else contextlib.nullcontext() as folder:
        yield LogCache(folder, random_cipher())


@contextlib.contextmanager
def caching_logs[Request: SourceRequest](
    request: Request, context: RunContext
) -> Iterator[Request]:
    """Yield `request` with a log cache if it has several stores, which damage makes it reopen."""
    if not request.others or request.source.cache is not None:
        yield request
        return
    is_local = isinstance(context.executor, LocalExecutor)
    with log_cache(request.source.work_dir, is_local=is_local) as cache:
        yield request.with_cache(cache)


class Attempts:
    """Opens a command's stores, and decides whether the command starts again after a failure.

        while True:
            with attempts.retrying(), attempts.open_stores(request) as source:
                ...
                return result

    The block is repeated, so it must write no output before it starts a scan. A scan handles the
    same failures itself, except with `--part`, whose next attempt continues from the checkpoints.
    """

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._renewals = Renewals(context.notify, has_plain_keys=False)
        self._lost_readers = LostReaders(context.notify)
        self._compared: SourceRequest | None = None
        self._low_space, self._asks_about_all_keys = "", False
        self._has_progressed = False

    @property
    def split_factor(self) -> int:
        """0, or how many times smaller the ranges must be after low disk space."""
        return self._renewals.split_factor if self._low_space else 0

    def note_progress(self) -> None:
        """Note that this attempt has saved ranges, which the next one will not read again."""
        self._has_progressed = True

    def open_stores[Request: SourceRequest](
        self, request: Request, for_comparison: Callable[[Request], Request] = lambda same: same
    ) -> contextlib.closing[StoreSource]:
        """Snapshot the stores for a `with` block, after comparing their replicas if requested.

        They are compared at most once, with the request that `for_comparison` returns.
        """
        wanted: SourceRequest = request
        if (request.compares_replicas or request.outvoted) and request.replicas is None:
            wanted = self._compared = self._compared or self._compare(for_comparison(request))
        if self._asks_about_all_keys:
            wanted = replace(wanted, select_keys=None)
        source = StoreSource(wanted, self._context, is_renewed=bool(self._low_space))
        return contextlib.closing(source)

    @contextlib.contextmanager
    def retrying(self) -> Iterator[None]:
        """Suppress an error of the block if new snapshots can help, and attempts are left."""
        try:
            yield
        except UnaskedKeysError:  # The cluster has proved too few Regions to be current.
            self._asks_about_all_keys = True
        except ReaderLostError as e:
            self._lost_readers.allow_retry(e)
        except LowSpaceError as e:  # The snapshots have released their files.
            has_progressed, self._has_progressed = self._has_progressed, False
            self._low_space = str(e)
            if not self._renewals.begin(self._low_space, has_progressed=has_progressed):
                raise LowSpaceError(f"{e}; {STALLED}") from None
        except UnprotectedError as e:
            cause = self._low_space or "a store's volume is low on space"
            raise LowSpaceError(f"{cause}; {e}") from None

    def _compare(self, request: SourceRequest) -> SourceRequest:
        from bkctl.source.replica_comparison import after_comparison, compare_replicas

        check = compare_replicas(request, self._context)
        if check.gaps:
            self._context.notify(f"{check.gaps}; compare them later with bkctl doctor")
        return after_comparison(request.with_replicas(check))


@contextlib.contextmanager
def opened_stores[T](
    request: SourceRequest, context: RunContext, prepare: Callable[[StoreSource], T]
) -> Iterator[T]:
    """Open the stores, call `prepare` with them, and yield its result; close them on exit.

    `prepare` can be repeated, as `Attempts` describes. The caller's block is not.
    """
    attempts = Attempts(context)
    with caching_logs(request, context) as sharing:
        while True:
            with attempts.retrying(), contextlib.ExitStack() as stack:
                prepared = prepare(stack.enter_context(attempts.open_stores(sharing)))
                held = stack.pop_all()
                break
        with held:
            yield prepared


def open_salvaged(
    options: Sequence[SourceOptions], is_cancelled: Callable[[], bool] = lambda: False
) -> SalvagedStores:
    """Open the stores as --skip-damaged does; raise an error only if none can be opened."""
    salvaging = [replace(each, salvages=True) for each in options]
    return open_salvaged_stores(
        salvaging, is_cancelled, check_store, selects_replicas=True, allow_minority=False
    )
