"""Reads the history in the data directories of TiKV stores, whether stopped or running."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from bkctl.codec.tso import IN_FLIGHT, format_ts, is_in_future, parse_timestamp
from bkctl.errors import LowSpaceError, ShortageError, UsageError
from bkctl.history.model import KeyHistory, Schemas
from bkctl.history.sources.cluster_locks import ClusterLocks
from bkctl.history.sources.safe_point import check_safe_point, hold_history
from bkctl.history.sources.store_snapshots import StoreSnapshots
from bkctl.history.sources.time_range import limit_end
from bkctl.history.sources.write_records import Batch, Records, key_histories, visible_pairs
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.mvcc.format.lock import BlockedError, BlockingLock
from bkctl.mvcc.format.version_batch import decode_timestamps
from bkctl.repository.backupmeta.key_set import KeyRange
from bkctl.restore.directory.manifest import RECORD_NAME
from bkctl.source.gc_hold import GcHold
from bkctl.source.model.request import SourceRequest
from bkctl.source.model.scope import Scope
from bkctl.source.plan.tidb_safe_point import stored_safe_point
from bkctl.source.scan.renewal import STALLED, Renewals
from bkctl.store.datadir.layout import is_in_use
from bkctl.tidb.schema.meta_reader import ALL_TABLES, Needed, SchemaReader
from bkctl.tikv.pd import PdClient
from bkctl.tikv.settled_tso import take_settled_tso

_Item = TypeVar("_Item", bound=KeyHistory | tuple[bytes, bytes])
_LOCK_PAUSES = (0.1, 0.2, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0)
"""The seconds to wait before each look at running stores that have a blocking lock."""


class StoreHistory:
    """The versions that TiKV stores have in the time range (`start_ts`, `end_ts`]."""

    is_net = False

    def __init__(
        self,
        request: SourceRequest,
        pd: PdClient | None,
        notify: Callable[[str], None],
        *,
        wants_all: bool,
    ) -> None:
        """Open the stores. `wants_all` means that `end_ts` must be later than all their commits."""
        self.start_ts, self.end_ts = request.scope.start_ts, request.scope.end_ts
        self.notes: list[str] = []
        self._request, self._pd, self._notify, self._wants_all = request, pd, notify, wants_all
        self._locks = None if pd is None else ClusterLocks(pd, self.end_ts, notify)
        self._stack = contextlib.ExitStack()
        self._snapshots = self._take_snapshots()

    def close(self) -> None:
        """Release all store snapshots."""
        self._stack.close()

    def schemas(self, needed: Needed = ALL_TABLES) -> Schemas:
        read = partial(visible_pairs, ts=self.start_ts)
        reader = SchemaReader(partial(self._read, read=read, skips_unchanged=False))
        return reader.databases, reader.all_tables(needed, keep_unreadable=True)

    def changed(self, start: bytes, end: bytes) -> Iterator[KeyHistory]:
        work_dir = self._request.source.work_dir
        read = partial(key_histories, start_ts=self.start_ts, end_ts=self.end_ts, work_dir=work_dir)
        return self._read(start, end, read, skips_unchanged=True)

    def _take_snapshots(self) -> StoreSnapshots:
        snapshots = StoreSnapshots(self._request, self._notify)
        try:
            self._check(snapshots)
        except BaseException:
            snapshots.close()
            raise
        self._stack.callback(snapshots.close)
        return snapshots

    def _check(self, snapshots: StoreSnapshots) -> None:
        """Raise UsageError unless the snapshots have the time range, and collect their notes."""
        cluster_id, plan = snapshots.stores.ident.cluster_id, snapshots.plan
        points = [self._request.gc_safe_point, stored_safe_point(snapshots.stores)]
        if self._pd is not None:
            if cluster_id and cluster_id != self._pd.cluster_id:
                raise UsageError(
                    f"--pd belongs to cluster {self._pd.cluster_id}, but the store belongs to "
                    f"cluster {cluster_id}; specify the PD of the store's cluster"
                )
            points.append(self._pd.gc_safe_point())
        safe_point = max((each for each in points if each is not None), default=None)
        check_safe_point(safe_point, self.start_ts)
        notes = [*plan.repairs, *plan.notes]
        if safe_point is None:
            notes.append(
                "the stores record no GC safe point, so it is unknown whether GC has removed "
                "changes; specify it with --gc-safe-point or --pd"
            )
        notes += (
            f"{each.path} was restored from a backup, so it has no history from before that backup"
            for each in snapshots.stores.sources
            if (each.path / RECORD_NAME).exists()
        )
        if plan.minority:
            notes.append(
                "some Regions have no Raft quorum (a majority of voters), so acknowledged writes "
                "may be missing"
            )
        self.notes += [each for each in notes if each not in self.notes]

    def _read(
        self,
        start: bytes,
        end: bytes,
        read: Callable[[Records], Iterator[_Item]],
        *,
        skips_unchanged: bool,
    ) -> Iterator[_Item]:
        """Yield the results of `read` for each part of a key range, waiting for blocking locks.

        If the snapshots release their files, new ones are read from the key after the last result.
        """
        pauses, stopped_at = iter(_LOCK_PAUSES), start
        renewals = Renewals(self._notify, has_plain_keys=False)
        while True:
            snapshots = self._snapshots
            snapshots.readers += 1
            item: _Item | None = None
            try:
                keys = KeyRange(start, end)
                for brange in snapshots.ranges(keys, skips_unchanged=skips_unchanged):
                    start, item = brange.raw_start_key, None
                    scan = snapshots.scan(brange, self._locks.bypassed if self._locks else set())
                    for item in read(Records(self._watched(scan.reads()), scan.long_values.fetch)):
                        yield item
                    pauses = iter(_LOCK_PAUSES)
                return
            except BlockedError as e:
                if not self._get_past(e.lock, snapshots, KeyRange(start, end), pauses):
                    raise
            except LowSpaceError as e:
                if item is not None:
                    start = (item.key if isinstance(item, KeyHistory) else item[0]) + b"\0"
                if end and start >= end:
                    return
                if not renewals.begin(str(e), has_progressed=start > stopped_at):
                    raise ShortageError(f"{e}; {STALLED}") from None
                stopped_at = start
                if snapshots is self._snapshots:
                    self._renew(e)
            finally:
                snapshots.readers -= 1
                if snapshots is not self._snapshots and not snapshots.readers:
                    snapshots.close()

    def _renew(self, released: LowSpaceError) -> None:
        """Replace the snapshots; raise ShortageError if the new ones may lack versions."""
        self._snapshots = self._take_snapshots()
        if self._pd is None and stored_safe_point(self._snapshots.stores) is None:
            raise ShortageError(
                f"{released}; bkctl cannot continue from a new snapshot, because nothing holds "
                "back GC; use --pd to hold it"
            )

    def _get_past(
        self, lock: BlockingLock, snapshots: StoreSnapshots, keys: KeyRange, pauses: Iterator[float]
    ) -> bool:
        """Prepare to read `keys` again despite a lock in `snapshots`; return False if it stays."""
        if not snapshots.is_live:
            return False
        if self._locks is not None:
            self._locks.clear(keys.start_key, keys.end_key)
            if lock.start_ts in self._locks.bypassed:
                return True  # The transaction commits later, so the same snapshots will do.
        if not snapshots.wait_for_change(lock, pauses):
            return False
        self._snapshots = self._take_snapshots()
        return True

    def _watched(self, writes: Iterator[Batch]) -> Iterator[Batch]:
        """Yield `writes`; raise UsageError if a wrong clock would hide some of their commits."""
        for keys, values in writes:
            newest = int(decode_timestamps(keys).max()) if self._wants_all else 0
            if self.end_ts < newest < MAX_TS:
                raise UsageError(
                    f"the stores have a commit at {format_ts(newest)}, which is ahead of this "
                    "machine's clock. Correct the clock, or specify --end-ts"
                )
            yield keys, values


@contextlib.contextmanager
def store_history(
    request: SourceRequest, start_ts: int, end_ts: int | None, notify: Callable[[str], None]
) -> Iterator[StoreHistory]:
    """Yield the history in the stores of `request`, whose scope is ignored.

    An `end_ts` of None means now, which includes all commits of stopped stores. Raise GcPassedError
    if GC has passed `start_ts`.
    """
    is_live = any(is_in_use(each.path) for each in (request.source, *request.others))
    cluster, settled, pd = request.cluster, None, None
    if cluster is not None:
        settled = take_settled_tso(cluster.pd, cluster.tls, notify, not_before=end_ts or start_ts)
    now = parse_timestamp("now") if settled is None else settled.ts
    if is_live or end_ts is None:
        limit, notes = limit_end(start_ts, end_ts, now)
    else:
        # Stopped stores get no further commits, and their clock may have been ahead of this one.
        limit, notes = end_ts, []
        if is_in_future(end_ts, time.time()):
            notes.append(
                f"{format_ts(end_ts)} is in the future; the changes end at the stores' last commit"
            )
    if is_live and settled is None and now - limit < IN_FLIGHT:
        notes.append("without --pd, the last commits of a running cluster may be missing")
    with contextlib.ExitStack() as stack:
        if cluster is not None and settled is not None:
            pd = stack.enter_context(PdClient(cluster.pd, cluster.tls))
            hold_history(stack.enter_context(GcHold(cluster, 0, notify)), 0, start_ts)
        request = replace(request, scope=Scope(limit, start_ts), cluster=cluster if pd else None)
        history = StoreHistory(request, pd, notify, wants_all=end_ts is None and not is_live)
        stack.callback(history.close)
        history.notes += notes
        yield history
