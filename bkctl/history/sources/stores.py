"""Reads the history in the data directories of TiKV stores, whether stopped or running.

The source's workers scan the keys where the stores are, one portion at a time, and write only the
changed keys to temporary files. A portion is read once it is complete, so the source can repeat
any of its ranges from another snapshot or replica.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.clients.settled_tso import take_settled_tso
from bkctl.codec.encryption.cipher import random_cipher
from bkctl.codec.tso import IN_FLIGHT, format_ts, is_in_future, parse_timestamp
from bkctl.errors import BkctlError, KeyIsLockedError, SourceError, StorageError, UsageError
from bkctl.history.model import KeyHistory, Schemas, Version
from bkctl.history.sources.history_files import HistoryWriter, read_histories
from bkctl.history.sources.omissions import Omissions
from bkctl.history.sources.remains import remains_of, split_oldest
from bkctl.history.sources.safe_point import GcState, check_safe_point, hold_history
from bkctl.history.sources.store_snapshots import StoreSnapshots, Unreadable, raw_keys
from bkctl.history.sources.time_range import limit_end
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.schemas import overlaid
from bkctl.process.events import Listener
from bkctl.process.folders import PrivateFolder
from bkctl.process.phases import phase
from bkctl.raft.salvaged_stores import SalvagedStores
from bkctl.raft.stores import Stores
from bkctl.repository.read.lost_keys import losses_within
from bkctl.restore.cluster.checks.table_id_guard import TIDB_KEYS
from bkctl.source.consistent_end import too_recent_error
from bkctl.source.gc_check import check_has_history, latest_pairs, stored_safe_point
from bkctl.source.gc_hold import GcHold
from bkctl.source.locks import DEFAULT_LOCK_WAIT_SECONDS, Timeout
from bkctl.source.model.context import RunContext
from bkctl.source.model.output import TEMPORARY_SST, ScanOutput
from bkctl.source.model.request import SourceRequest
from bkctl.source.model.scope import Scope
from bkctl.source.results import LOCKED, RangeFailure, RunResult
from bkctl.source.retry_steps import can_repair, have_released, require_gc_held
from bkctl.source.stores import StoreSource, holding_gc, opened_stores
from bkctl.source.workers import Executor
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.store.datadir.store_ident import API_NAMES, API_V1
from bkctl.tidb.schema.meta_reader import ALL_TABLES, Needed, SchemaReader
from bkctl.user_data import private_key
from bkctl.verdict.decision import way_out
from bkctl.verdict.kinds import Flag, Kind
from bkctl.verdict.notice import Message, Notice, Notify, routine

if TYPE_CHECKING:
    from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
    from bkctl.repository.backupmeta.meta import BackupFile

_DATABASES = b"mDBs", b"mDBt"
_LOCK_SECONDS_WITHOUT_PD = 32.0

_KEPT_BYTES, _KEPT_PORTIONS = 256 << 20, 64


class Portion:
    """The key histories from one scan of `keys`, in files that are deleted with this object.

    `errors` has the key ranges that could not be read, each with its exception, and `lost` those
    that a salvage has left out. A scan reads ahead, so they count only when they are requested.
    """

    def __init__(
        self,
        keys: KeySet,
        output: ScanOutput,
        files: Iterable[BackupFile],
        errors: Iterable[tuple[KeyRange, BkctlError]],
        lost: Sequence[UncoveredKeys] = (),
        *,
        takes_all: bool,
    ) -> None:
        self.keys, self.takes_all, self._output = keys, takes_all, output
        self.lost = lost
        self._files = sorted(files, key=attrgetter("start_key"))
        self._errors = sorted(errors, key=lambda each: each[0].start_key)
        self.size = sum(file.size for file in self._files)
        weakref.finalize(self, _remove, output, self._files).atexit = False

    def error_in(self, keys: KeyRange) -> BkctlError | None:
        """Return the first error that affects `keys`, if any."""
        wanted = KeySet((keys,))
        return next((error for failed, error in self._errors if wanted.meets(failed)), None)

    def read(self, keys: KeyRange) -> Iterator[Iterable[KeyHistory]]:
        """Yield the histories of `keys`, which must be free of errors, in batches."""
        output, files = self._output, self._files
        first = max(0, bisect_right(files, keys.start_key, key=attrgetter("start_key")) - 1)
        for file in map(files.__getitem__, range(first, len(files))):
            if keys.end_key and file.start_key >= keys.end_key:
                return
            if not file.end_key or file.end_key > keys.start_key:
                with output.storage.open(f"{output.name}/{file.name}") as stored:
                    yield from read_histories(stored, file, output.cipher, keys)


def _remove(output: ScanOutput, files: Sequence[BackupFile]) -> None:
    with contextlib.suppress(StorageError):  # The whole directory is removed at the end.
        output.storage.delete_all(f"{output.name}/{file.name}" for file in files)


class RecentPortions:
    """An LRU cache of scan results (`Portion`), limited by their total size."""

    def __init__(self) -> None:
        self._kept: list[Portion] = []

    def find(self, raw_key: bytes, *, takes_all: bool) -> Portion | None:
        """Return the cached scan result that covers `raw_key`, or None.

        `takes_all` selects a scan of all keys instead of a scan of the changed keys.
        """
        for each in reversed(self._kept):
            if each.takes_all == takes_all and raw_key in each.keys:
                self._kept.remove(each)
                self._kept.append(each)
                return each
        return None

    def add(self, portion: Portion) -> None:
        """Cache a scan result, and evict the least recently used results if the cache is full."""
        kept = self._kept
        while len(kept) >= _KEPT_PORTIONS or sum(each.size for each in kept) > _KEPT_BYTES:
            del kept[0]
        kept.append(portion)

    def clear(self) -> None:
        """Remove all scan results from the cache."""
        self._kept.clear()


class _Scans(Listener):
    """A listener that counts scans. More than one scan means that ranges were retried."""

    count = 0

    def started(self, total_ranges: int, approximate_keys: int | None, jobs: int) -> None:
        self.count += 1


class StoreHistory:
    """The versions that TiKV stores have in the time range (`start_ts`, `end_ts`].

    `has_pd` means that the cluster's PD has supplied the current time. Up to `intact_ts`, the
    history has only the versions that GC has left.
    """

    is_net = False
    gc = GcState()

    def __init__(
        self,
        request: SourceRequest,
        context: RunContext,
        output: ScanOutput,
        start_ts: int,
        end_ts: int | None,
        omissions: Omissions,
    ) -> None:
        """Open the stores. An `end_ts` of None includes all commits of stopped stores."""
        self._omissions = omissions
        settled = None if request.cluster is None else request.cluster.settled
        self.has_pd, self.start_ts = settled is not None, start_ts
        self.intact_ts = request.scope.end_ts
        self.notes: list[Message] = []
        self._request, self._context, self._output = request, context, output
        self._now = parse_timestamp("now") if settled is None else settled.ts
        self._wanted_end, self._limit = end_ts, 0
        self._range: tuple[Scope, list[Message]] | None = None
        self._wants_all = self._is_stale = self._has_released = False
        self._expected: list[KeyRange] = []
        self._portions, self._stack = RecentPortions(), contextlib.ExitStack()
        self._snapshots = self._open()
        self.end_ts = self._snapshots.reading.scope.end_ts

    @property
    def is_live(self) -> bool:
        """Whether TiKV is running on any of the stores."""
        return self._snapshots.is_live

    @property
    def reaches_present(self) -> bool:
        """Whether the stores run, and are read as of now unless an earlier end was requested."""
        return self.is_live and (self.has_pd or self._limit == MAX_TS)

    def require_whole(self, end_ts: int) -> None:
        """Raise UsageError if running stores may have only part of a commit up to `end_ts`."""
        if not self.has_pd and end_ts > self._limit:
            raise too_recent_error(end_ts, self._limit)

    def close(self) -> None:
        """Release the store snapshots and the temporary files."""
        self._portions.clear()
        self._stack.close()

    @phase("reading the table definitions")
    def schemas(self, needed: Needed = ALL_TABLES) -> Schemas:
        reader = SchemaReader(self._pairs_at_start)
        return reader.databases, reader.all_tables(needed, keep_unreadable=True)

    def pairs_at(self, ts: int, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        keys = KeySet.of([KeyRange(start, end)])
        if any(self._snapshots.missing(keys)):
            raise SourceError(f"the stores lack the keys {keys}")
        changed = () if ts == self.start_ts else self._read(keys.ranges[0], takes_all=False)
        newest = {e.key: one.value for e in changed for one in e.versions if not one.is_lock}
        return overlaid(self._pairs_at_start, newest)(start, end)

    def _pairs_at_start(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        found = self._read(KeyRange(start, end), takes_all=True)
        return ((each.key, each.before) for each in found if each.before)

    def changed(self, start: bytes, end: bytes) -> Iterator[KeyHistory]:
        found = self._read(KeyRange(start, end), takes_all=False)
        if self.intact_ts > self.start_ts:
            return remains_of(found, self.start_ts, self.intact_ts)
        return found

    def without_past(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Version]]:
        """Yield each key and write whose previous value GC may have removed.

        `changed` omits these writes, because their before images are unknown.
        """
        for each in self._read(KeyRange(start, end), takes_all=False):
            if oldest := split_oldest(each, self.intact_ts)[0]:
                yield each.key, oldest

    def expect(self, ranges: Sequence[KeyRange]) -> None:
        self._expected = sorted((one for one in ranges if one.end_key), key=attrgetter("start_key"))

    def _read(self, keys: KeyRange, *, takes_all: bool) -> Iterator[KeyHistory]:
        return chain.from_iterable(self._batches(keys, takes_all=takes_all))

    def _batches(self, keys: KeyRange, *, takes_all: bool) -> Iterator[Iterable[KeyHistory]]:
        wanted = KeySet((keys,))
        missing = list(self._snapshots.missing(wanted))
        for each in missing:
            each.skip(wanted, self._omissions)
        for part in (wanted - KeySet.of(each.keys for each in missing)).ranges:
            yield from self._scanned(part, takes_all=takes_all)

    def _scanned(self, keys: KeyRange, *, takes_all: bool) -> Iterator[Iterable[KeyHistory]]:
        while not keys.end_key or keys.start_key < keys.end_key:
            portion = self._portions.find(keys.start_key, takes_all=takes_all)
            portion = portion or self._scan(keys, takes_all=takes_all)
            part = portion.keys.within(keys).ranges[0]
            if error := portion.error_in(part):
                self._portions.clear()
                raise error
            self._omissions.add(losses_within(portion.lost, KeySet((part,))))
            yield from portion.read(part)
            if not part.end_key:
                return
            keys = KeyRange(part.end_key, keys.end_key)

    def _scan(self, keys: KeyRange, *, takes_all: bool) -> Portion:
        """Scan a limited amount of data from the start of `keys`, and return the key histories.

        With `takes_all`, return all keys as of `start_ts`. Otherwise return the changed keys, and
        read ahead into the key ranges that `expect` announced.
        """
        if not self._is_stale and have_released(self._snapshots.reading.stores):
            self._is_stale = self._has_released = True
        if self._is_stale:
            self._snapshots = self._open()
        snapshots, expected = self._snapshots, self._expected
        place = bisect_left(expected, keys.end_key, key=attrgetter("end_key"))
        is_expected = place < len(expected) and expected[place].end_key == keys.end_key
        wanted = [keys, *expected[place + 1 :]] if is_expected and not takes_all else [keys]
        taken, ranges = snapshots.first_portion(wanted, takes_all=takes_all)
        errors = [(each.keys, each.error(taken)) for each in snapshots.missing(taken)]
        result, scans = RunResult(), _Scans()
        if ranges:
            context = replace(self._context, listener=scans)
            result = snapshots.scan(taken, ranges, self._output, context)
        errors += (
            (raw_keys(each.backup_range), _error_for(each, is_live=snapshots.is_live))
            for each in result.failures
        )
        lost = *result.lost, *result.uncertain, *snapshots.plan.uncertain
        portion = Portion(taken, self._output, result.files, errors, lost, takes_all=takes_all)
        if self._wants_all and result.newest_ts > self.end_ts:
            raise UsageError(
                f"the stores have a commit at {format_ts(result.newest_ts)}, which is ahead of "
                "this machine's clock. Correct the clock, or specify --end-ts"
            )
        self._note(*result.repairs)
        if scans.count > 1 or result.has_losses:
            self._after_retries(result)
        self._portions.add(portion)
        return portion

    def _after_retries(self, result: RunResult) -> None:
        """Renew the store snapshots or mark them stale, so later scans avoid the same retries."""
        snapshots = self._snapshots
        self._is_stale = result.has_losses or (snapshots.is_live and not result.repairs)
        is_salvaged = isinstance(snapshots.reading.stores, SalvagedStores)
        if result.repairs and not is_salvaged and can_repair(self._request):
            self._request, self._is_stale = replace(self._request, repairs=True), True
        if snapshots.is_live:
            # A retry checks GC only against `end_ts`. A later snapshot vouches for its start too.
            self._snapshots = self._open()

    def _open(self) -> StoreSnapshots:
        """Take snapshots of the stores in place of any earlier ones."""
        self._is_stale = True
        self._stack.close()
        opened = opened_stores(self._request, self._context, self._prepare)
        snapshots = self._stack.enter_context(opened)
        self._is_stale = False
        return snapshots

    def _prepare(self, source: StoreSource) -> StoreSnapshots:
        stores = source.stores
        self.cluster_id = stores.ident.cluster_id
        if stores.ident.api_version != API_V1:
            raise UsageError(
                f"{stores.path}: cannot read changes from a store with API "
                f"{API_NAMES[stores.ident.api_version]}; only API V1 is supported, so read the "
                "data with bkctl export or bkctl scan instead"
            )
        if self._output.cipher is None and any(each.is_encrypted for each in stores.sources):
            self._output = replace(self._output, cipher=random_cipher())
        is_live = any(each.is_live for each in stores.sources)
        self._range = self._range or self._time_range(source, is_live=is_live)
        (scope, notes), stores = self._range, source.stores
        seconds = DEFAULT_LOCK_WAIT_SECONDS if self.has_pd else _LOCK_SECONDS_WITHOUT_PD
        timeout = Timeout(seconds) if is_live else None
        source.request = replace(source.request, scope=scope, wait_locks=timeout)
        check_has_history(stores, replace(scope, keys=TIDB_KEYS), needs_start=True)
        self._check_gc(stores)
        snapshots = StoreSnapshots(source, scope)
        if self.gc.safe_point is None and not (self.gc.hold and self.gc.hold.is_set):
            self._note(_describe_no_safe_point(snapshots))
        if self._has_released:
            require_gc_held(snapshots.reading, source.stores)
        self._note(*snapshots.plan.repairs, *snapshots.plan.notes)
        if snapshots.plan.minority:
            self._note(Notice(Kind.STORES_WITHOUT_QUORUM))
        self._note(*notes)
        return snapshots

    def _time_range(self, source: StoreSource, *, is_live: bool) -> tuple[Scope, list[Message]]:
        """Return the time range to read, and warnings if it may lack requested commits.

        `is_live` means that TiKV is running on at least one of the stores.
        """
        end_ts, notes = self._wanted_end, list[Message]()
        self._wants_all = end_ts is None and not is_live
        if is_live or end_ts is None:
            end_ts, limited = limit_end(self.start_ts, end_ts, self._now)
            notes += limited
        elif is_in_future(end_ts, time.time()):
            # Stopped stores get no further commits, and their clock may have been ahead.
            note = f"{format_ts(end_ts)} is in the future; the changes end at the last commit"
            notes.append(routine(note))
        scope = source.consistent(Scope(end_ts, self.start_ts), may_move=self._wanted_end is None)
        self._limit = source.latest_end
        if is_live and not self.has_pd and self._now - IN_FLIGHT < scope.end_ts < self._limit:
            notes.append(routine("without --pd, commits that are still in progress are left out"))
        return scope, notes

    def _check_gc(self, stores: Stores) -> None:
        """Raise GcPassedError if the snapshots may lack versions of the time range."""
        hold, stored = self._request.gc_hold, stored_safe_point(stores)
        points = self._request.gc_safe_point, stores.pd_safe_point, stored
        has_tidb = stored is not None or any(latest_pairs(stores.sources, *_DATABASES))
        safe_point = max((each for each in points if each is not None), default=None)
        self.gc = GcState(safe_point, hold, has_tidb)
        check_safe_point(safe_point, self.intact_ts, has_tidb=has_tidb)
        if hold is not None:
            hold_history(hold, stores.ident.cluster_id, self.intact_ts, has_tidb=has_tidb)

    def _note(self, *notes: Message) -> None:
        self.notes += [each for each in dict.fromkeys(notes) if each not in self.notes]


def _describe_no_safe_point(snapshots: StoreSnapshots) -> Message:
    """Return the note for stores without a GC safe point, which TiDB records before each GC."""
    if next(iter(snapshots.missing(TIDB_KEYS)), None) is None:
        return routine("the stores record no GC safe point, so TiDB has not run GC yet")
    return Notice(Kind.NO_SAFE_POINT)


def _error_for(failure: RangeFailure, *, is_live: bool) -> BkctlError:
    if failure.kind != LOCKED:
        keys = raw_keys(failure.backup_range)
        error = Unreadable(keys, failure.message, failure.kind).error(ALL_KEYS)
        return error.advising(way_out(Flag.SKIP_DAMAGED)) if failure.is_damage else error
    if (lock := failure.lock) is None or not failure.is_held:
        locked = KeyIsLockedError(failure.message)
        return locked if is_live else locked.advising(way_out(Flag.SKIP_DAMAGED))
    return KeyIsLockedError(
        f"key is locked: key {private_key(lock.key)}, start_ts {lock.start_ts}; a running "
        "transaction blocks its range. Try again later, or specify an --end-ts below start_ts"
    )


@contextlib.contextmanager
def store_history(
    request: SourceRequest,
    executor: Executor,
    start_ts: int,
    end_ts: int | None,
    notify: Notify,
    intact_ts: int = 0,
    omissions: Omissions | None = None,
) -> Iterator[StoreHistory]:
    """Yield the history in the stores of `request`, whose scope is ignored.

    An `end_ts` of None means now, which includes all commits of stopped stores. Raise GcPassedError
    if GC has passed both `start_ts` and `intact_ts`.
    """
    if (cluster := request.cluster) is not None:
        settled = take_settled_tso(cluster.pd, cluster.tls, notify, not_before=end_ts or start_ts)
        cluster = None if settled is None else replace(cluster, settled=settled)
    request = replace(
        request,
        scope=Scope(max(start_ts, intact_ts)),
        cluster=cluster,
        gc_hold=None if cluster is None else GcHold(cluster, 0, notify),
        resolve_locks=True,
    )
    context = RunContext(executor, Listener(), lambda: False, notify)
    with holding_gc(request), PrivateFolder("bkctl-history-", request.source.work_dir) as folder:
        spec = StorageSpec("local", path=str(folder / "files"))
        with open_storage(spec) as storage:
            writer = HistoryWriter(safe_point=intact_ts)
            output = ScanOutput(storage, spec, "changes", sst=TEMPORARY_SST, consumer=writer)
            history = StoreHistory(
                request, context, output, start_ts, end_ts, omissions or Omissions()
            )
            with contextlib.closing(history):
                yield history
