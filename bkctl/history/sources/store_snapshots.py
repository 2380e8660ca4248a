"""Plans where to read each key in one set of store snapshots, and scans its MVCC records."""

from __future__ import annotations

import contextlib
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from operator import attrgetter

from msgspec.structs import replace

from bkctl.cluster.regions import QUORUM_ADVICE
from bkctl.codec.memcomparable import encode
from bkctl.errors import CorruptionError, RangesFailedError, UsageError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.mvcc.format.lock import BlockingLock
from bkctl.mvcc.scan.lock_bypass import Bypass
from bkctl.mvcc.scan.lock_resolution import LockDecider
from bkctl.mvcc.scan.lock_watch import LockQuery
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.regions.plan import BackupRange
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.source.dispatch.local_executor import backup_workers
from bkctl.source.dispatch.needed_files import UnfinishedRanges
from bkctl.source.model.context import Reading
from bkctl.source.model.request import SourceRequest
from bkctl.source.plan.build_plan import plan_changes, plan_reads
from bkctl.source.plan.open_stores import RenewableStores, open_request
from bkctl.source.plan.replan import build_plan_input, plan_and_check
from bkctl.source.worker.key_routes import Routes
from bkctl.store.datadir.store_ident import API_NAMES, API_V1
from bkctl.store.db.database import Database
from bkctl.store.db.open_database import open_database

# A backup's advice names options that these commands do not have.
_QUORUM_ADVICE = "add the missing stores with more --db, or read a running cluster with only --pd"


class StoreSnapshots:
    """Snapshots of the stores with their Raft logs applied, and a replica for each Region.

    `readers` is for the owner, to count the scans that still use these snapshots.
    """

    def __init__(self, request: SourceRequest, notify: Callable[[str], None]) -> None:
        """Open the stores for the time range of `request.scope`; raise as a backup does."""
        self._end_ts = request.scope.end_ts
        self.readers = 0
        with contextlib.ExitStack() as stack:
            executor = self._executor = stack.enter_context(backup_workers(0))
            reopen = partial(open_request, request, executor, notify=notify)
            opened = stack.enter_context(RenewableStores(reopen))
            ident = opened.stores.ident
            if ident.api_version != API_V1:
                raise UsageError(
                    f"{opened.stores.path}: cannot read changes from a store with API "
                    f"{API_NAMES[ident.api_version]}; only API V1 is supported, so read the data "
                    "with bkctl export or bkctl scan instead"
                )
            # Plan a full read: a key's value before the time range can be in any SST file.
            scope, store_id = replace(request.scope, start_ts=0), request.store_id or ident.store_id
            found = plan_and_check(opened, build_plan_input(request, scope, store_id))
            stores = self.stores = opened.stores
            job = Reading(
                request=request,
                scope=scope,
                stores=stores,
                store_id=store_id,
                start_time=time.time(),
            )
            read = self.plan = plan_reads(job, found)
            self._ranges = sorted(read.ranges, key=attrgetter("start_key"))
            usable = replace(read.plan, ranges=tuple(self._ranges))
            self._changed = plan_changes(usable, stores, request.scope.start_ts, MAX_TS).ranges
            self._databases = [
                stack.enter_context(contextlib.closing(open_database(each.db_dir, each.path)))
                for each in stores.sources
            ]
            # Only an offline cluster's locks show the outcome of an unfinished transaction.
            is_final = stores.is_final and (request.cluster is None or request.cluster.is_stopped())
            self._routes = Routes.of(self._ranges)
            self._decider = LockDecider(lambda: self._databases, self._home if is_final else None)
            UnfinishedRanges(stores.sources, self._ranges, resolves_at=self._end_ts).update()
            stores.rest()
            self._stack = stack.pop_all()

    def close(self) -> None:
        """Release the snapshots; may be called twice."""
        self._stack.close()

    @property
    def is_live(self) -> bool:
        """Whether TiKV is running on any of the stores."""
        return any(source.is_live for source in self.stores.sources)

    def ranges(self, keys: KeyRange, *, skips_unchanged: bool) -> list[BackupRange]:
        """Return the ranges in which to read `keys`, in key order.

        Raise RangesFailedError or CorruptionError if the stores do not have all of these keys.
        """
        self._check_has(KeySet((keys,)))
        ranges = self._changed if skips_unchanged else self._ranges
        start, end = encode(keys.start_key), encode(keys.end_key) if keys.end_key else b""
        first = max(0, bisect_right(ranges, start, key=attrgetter("start_key")) - 1)
        found: list[BackupRange] = []
        for each in islice(ranges, first, None):
            if end and each.start_key >= end:
                break
            if not each.end_key or each.end_key > start:
                stop = min(filter(None, (each.end_key, end)), default=b"")
                found.append(replace(each, start_key=max(start, each.start_key), end_key=stop))
        return found

    def scan(self, brange: BackupRange, bypassed: set[int]) -> EntryScanner:
        """Return a scan of all versions in a range, including commits that are still locks.

        `bypassed` are transactions that can only commit after the time range. Raise
        KeyIsLockedError if the outcome of another lock's transaction is unknown.
        """
        database, bounds = self._databases[brange.view], _data_keys(brange)
        scanner = EntryScanner(database, *bounds, 0, self._end_ts)
        scanner.check_locks(self._decider, Bypass(self._end_ts, bypassed, lambda: self._databases))
        return scanner

    def wait_for_change(self, lock: BlockingLock, pauses: Iterator[float]) -> bool:
        """Pause until new snapshots may be free of `lock`; return False if that will not happen.

        When the pauses run out, any change of a store is worth a try.
        """
        query = LockQuery(frozenset({lock}), self._end_ts, decides=True)
        has_changed = False
        with contextlib.ExitStack() as stack:
            watches = [
                stack.enter_context(contextlib.closing(self._executor.watch_locks(source)))
                for source in self.stores.sources
            ]
            for pause in pauses:
                time.sleep(pause)
                for news in [watch.look(query) for watch in watches]:
                    if news.ended or not news.is_complete:
                        return True
                    has_changed |= news.has_changed
        return has_changed

    def _home(self, raw_key: bytes) -> Database | None:
        number = self._routes.view_of(raw_key)
        return None if number is None else self._databases[number]

    def _check_has(self, wanted: KeySet) -> None:
        for keys, reason, kind in self._missing():
            if missing := wanted.within(keys):
                error = CorruptionError if kind == CorruptionError.kind else RangesFailedError
                raise error(f"cannot read the changes of keys {missing} from the stores: {reason}")

    def _missing(self) -> Iterator[tuple[KeyRange, str, str]]:
        for failure in self.plan.refused:
            brange = failure.backup_range
            message = failure.message.replace(QUORUM_ADVICE, _QUORUM_ADVICE)
            yield KeyRange(brange.raw_start_key, brange.raw_end_key), message, failure.kind
        for each in self.plan.cover.uncovered:
            yield each.keys, f"{each.reason}; specify all of the cluster's stores with --db", ""


def _data_keys(brange: BackupRange) -> tuple[bytes, bytes]:
    return brange.data_start_key, brange.data_end_key
