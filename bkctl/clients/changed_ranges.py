"""Ask TiKV which key ranges have commits in a time range, without reading the older data.

The question is an incremental backup to the `noop` storage, which discards the files. For each
Region in each range, the leader reports the totals of each key's newest Put or Delete in the time
range. It skips the SST files that are older, bypasses the block cache, and runs on the backup
threads, which TiKV throttles when it is busy. Each thread builds a Region's files in memory.

A response is complete for its keys: it comes from one snapshot, and a lock that could hide a commit
is an error, even if other reads may bypass it. Keys that no response covers are requested again.

A store passes over the Regions that it does not lead, and gives one thread up to eight of a range's
others at a time. Each further range of a request can take another thread. TiKV notices that a
request was cancelled only when it sends a response, and then starts no further Region.

TiKV's change feed would name the keys, but it leaves out the writes of some DDL, disturbs TiCDC's
subscriptions when it fails, and has assertions that crash TiKV up to 8.5.3.

Source: TiKV's components/backup/src/endpoint.rs.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import reduce
from itertools import chain, groupby, islice
from operator import attrgetter, xor
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.checksum import OutOfTimeError
from bkctl.clients.pd import describe_rpc_error
from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.release import BACKUP_PANIC
from bkctl.clients.tikv import DEADLINE_SECONDS, FINAL_CODES, Services, StoreClient
from bkctl.codec.memcomparable import decode, encode
from bkctl.codec.proto import backup_service_pb2, kvrpcpb_pb2
from bkctl.errors import ClusterError, CorruptionError
from bkctl.keys import KeyRange
from bkctl.process import progress
from bkctl.process.deadline import RetryCause
from bkctl.regions.region import Region
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.clients.pacing import Work

_BATCH = 512
_TRY_SECONDS = 300.0
_PACED_RETRY_SECONDS, _PACED_TRY_SECONDS = 15.0, 60.0
_MOST_LOCK_TRIES = 3
# A new request to PD costs about as much as passing over this many Regions.
_MOST_SKIPPED = 256
# The default of TiKV's backup.batch-size.
_MOST_REGIONS = 8
# A paced request should cost TiKV's threads about as much as one large Region does.
_REQUEST_SECONDS = 2.0


class ChangedRange(Struct, frozen=True, gc=False):
    """A key range with at most `keys` changed keys, or an unknown number if that is None.

    `crc64xor` and `size` are the other totals of the changes. A Delete counts as an empty value.
    """

    start: bytes
    end: bytes
    keys: int | None
    crc64xor: int = 0
    size: int = 0


class RegionRange(Struct, frozen=True, gc=False):
    """The part of a key range in one Region. `store_id` is the leader's store, or 0 if unknown.

    It `joins` the part before it in a list if a request may have one range for both. The keys
    between them are then safe to read, and other stores lead them.
    """

    start: bytes
    end: bytes
    store_id: int
    region_id: int
    joins: bool = False


class _Answers(Struct):
    """TiKV's answers to one round of requests for changed key ranges.

    `spans` are the ranges answered, `locked` the keys found locked, and `problem` the last failure.
    `queued` is the number of seconds that the requests waited for their turns.
    """

    spans: list[ChangedRange] = []
    locked: list[bytes] = []
    problem: str = "a Region has no leader"
    queued: float = 0.0


class ChangeFinder:
    """Finds the key ranges that have a Put or a Delete in (`start_ts`, `end_ts`].

    No new transaction may be able to commit at or before `end_ts`. `clear_locks` resolves the locks
    of a key range. `on_progress` is called after each response. If the finder gives up asking TiKV,
    `problem` says why.
    """

    def __init__(
        self,
        stores: StoreClient,
        start_ts: int,
        end_ts: int,
        clear_locks: Callable[[bytes, bytes], None],
        on_progress: Callable[[], None],
    ) -> None:
        self._stores, self._start_ts, self._end_ts = stores, start_ts, end_ts
        self._clear_locks, self._on_progress = clear_locks, on_progress
        # A backup from timestamp 0 is a full one, which leaves out deletes.
        self.problem = "" if start_ts else "the time range has no start"
        if version := BACKUP_PANIC.version_among(stores.pd.stores()):
            self.problem = f"that request can crash TiKV {version} (tikv#16394)"
        self.checked = 0
        self._retry_seconds, self._try_seconds = DEADLINE_SECONDS, _TRY_SECONDS
        self._running: set[Any] = set()

    def find(self, ranges: Sequence[KeyRange]) -> Iterator[ChangedRange]:
        """Yield the parts of ascending, disjoint ranges that may have changed, in key order.

        No end key may be empty. Locks that block a read can remain only in a yielded range whose
        number of changed keys (`keys`) is None.
        """
        pieces = self._pieces(ranges)
        while batch := list(islice(pieces, _BATCH)):
            yield from sorted(self.find_in(batch), key=attrgetter("start"))

    def cancel(self) -> None:
        """Give up, and end the requests on which other threads are waiting."""
        self.problem = self.problem or "the command was interrupted"
        for call in tuple(self._running):
            call.cancel()

    def find_in(self, pieces: list[RegionRange]) -> Iterator[ChangedRange]:
        """Do as `find` for ranges that are cut at the Regions' bounds, but yield in any order."""
        deadline, lock_tries = self._stores.pd.deadline(self._retry_seconds), Counter[bytes]()
        while pieces and not self.problem:
            self._ask(pieces, answers := _Answers())
            deadline.extend(answers.queued)
            covered, gaps = _cover(pieces, answers.spans)
            yield from (span for span in covered if span.keys)
            left, has_advanced = [], bool(covered)
            for gap in gaps:
                start, end = gap.start_key, gap.end_key
                if any(start <= key < end for key in answers.locked):
                    has_advanced = True
                    lock_tries[start] += 1
                    # The locks of a transaction that commits later can stay for hours.
                    if lock_tries[start] >= _MOST_LOCK_TRIES:
                        yield ChangedRange(start, end, None)
                        continue
                    self._clear_locks(start, end)
                left.append(gap)
            if has_advanced:
                deadline = self._stores.pd.deadline(self._retry_seconds)
            elif not self.problem:
                try:
                    deadline.wait(RetryCause.UNREACHABLE, answers.problem)
                except ClusterError as e:
                    self.problem = str(e)
            pieces = list(self._pieces(left))
        yield from (ChangedRange(piece.start, piece.end, None) for piece in pieces)

    def _pieces(self, ranges: Sequence[KeyRange]) -> Iterator[RegionRange]:
        """Split key ranges at Region boundaries.

        Empty ranges and undecodable boundaries are avoided, because a request with either crashes
        TiKV.
        """
        regions: Iterator[Region] = iter(())
        region: Region | None = None
        for keys in ranges:
            start, end = keys.start_key, keys.end_key
            assert end, "an unbounded range would be reported as unchanged"
            upper = encode(end)
            while start < end:
                key = encode(start)
                if region is None or b"" < region.end_key <= key:
                    near = islice(regions, _MOST_SKIPPED)
                    region = next((one for one in near if not b"" < one.end_key <= key), None)
                if region is None:
                    regions = self._stores.pd.scan_regions(key, encode(ranges[-1].end_key))
                    region = next(regions)
                stop = decode(region.end_key) if b"" < region.end_key < upper else end
                store_id = region.leader.store_id if region.leader else 0
                yield RegionRange(start, stop, store_id, region.id)
                start = stop

    def _ask(self, pieces: Sequence[RegionRange], answers: _Answers) -> None:
        """Ask the Region leaders how many keys changed in each of the key ranges `pieces`.

        Each store gets one request, and the requests run concurrently.
        """
        import grpc

        with contextlib.ExitStack() as stack:
            calls = {}
            for store_id, own in _by_store(pieces).items():
                try:
                    service = self._stores.services_of(store_id).backup
                except RegionRefusedError as e:
                    answers.problem = str(e)
                    continue
                call = service.backup(self._request(own), timeout=self._try_seconds)
                calls[store_id] = call
                self._running.add(call)
                stack.callback(self._running.remove, call)
                stack.callback(call.cancel)
            for store_id, call in calls.items():
                answers.problem = f"store {store_id} does not lead a Region that PD says it leads"
                try:
                    for response in call:
                        self._note(store_id, response, answers)
                except grpc.RpcError as e:
                    answers.problem = f"store {store_id} does not answer ({describe_rpc_error(e)})"
                    self._stores.forget(store_id)
                    if isinstance(e, grpc.Call) and e.code().name in FINAL_CODES:
                        self.problem = answers.problem

    def _request(self, pieces: Sequence[RegionRange]) -> backup_service_pb2.BackupRequest:
        return backup_service_pb2.BackupRequest(
            cluster_id=self._stores.pd.cluster_id,
            start_key=pieces[0].start,
            end_key=pieces[-1].end,
            start_version=self._start_ts,
            end_version=self._end_ts,
            storage_backend=backup_service_pb2.StorageBackend(noop=backup_service_pb2.Noop()),
            sub_ranges=_sub_ranges(pieces),
        )

    def _note(
        self, store_id: int, response: backup_service_pb2.BackupResponse, answers: _Answers
    ) -> None:
        error = response.error
        if not response.HasField("error"):
            keys = sum(file.total_kvs for file in response.files) or len(response.files)
            crc = reduce(xor, (file.crc64xor for file in response.files), 0)
            size = sum(file.total_bytes for file in response.files)
            span = ChangedRange(response.start_key, response.end_key, keys, crc, size)
            answers.spans.append(span)
            self.checked += 1
        elif error.kv_error.HasField("locked"):
            answers.locked.append(error.kv_error.locked.key)
        else:
            reported = private(error.msg or error.region_error.message)
            answers.problem = f"store {store_id} reports: {reported}"
        self._on_progress()


class PacedFinder(ChangeFinder):
    """A finder whose requests have up to eight Regions, and fewer while the answers are slow.

    Each request runs within `turn`, which gets the store's services and ID. If that raises an
    error, the finder gives up; `is_out_of_time` says whether it was the time limit. Several threads
    may call `find_in` at once.
    """

    def __init__(
        self,
        stores: StoreClient,
        start_ts: int,
        end_ts: int,
        clear_locks: Callable[[bytes, bytes], None],
        turn: Callable[[Services, int], contextlib.AbstractContextManager[Work]],
    ) -> None:
        super().__init__(stores, start_ts, end_ts, clear_locks, progress.made)
        self._retry_seconds, self._try_seconds = _PACED_RETRY_SECONDS, _PACED_TRY_SECONDS
        self._turn, self.is_out_of_time = turn, False
        self._region_seconds: dict[int, float] = {}

    def groups(self, ranges: Sequence[KeyRange]) -> Iterator[list[RegionRange]]:
        """Cut ranges such as `find` takes into lists for `find_in`, with few Regions of a store."""
        waiting: dict[int, list[list[RegionRange]]] = {}
        joinable: set[int] = set()
        failure: Exception | None = None
        reached = b""
        try:
            for own in _by_region(self._pieces(ranges)):
                store_id = own[0].store_id
                group = waiting.setdefault(store_id, [])
                if group and store_id in joinable and own[0].start == reached:
                    # The parts of one Region need their own totals.
                    own[0] = replace(own[0], joins=group[-1][-1].region_id != own[0].region_id)
                for piece in own:
                    if piece.start != reached:  # The keys between may be those of a dropped table.
                        joinable.clear()
                    reached = piece.end
                joinable.add(store_id)
                group.append(own)
                if len(group) == _MOST_REGIONS or sum(map(len, group)) >= _BATCH:
                    yield list(chain.from_iterable(waiting.pop(store_id)))
        except (ClusterError, CorruptionError) as e:
            failure = e
        yield from (list(chain.from_iterable(each)) for each in waiting.values())
        if failure is not None:
            raise failure

    def _ask(self, pieces: Sequence[RegionRange], answers: _Answers) -> None:
        for store_id, own in _by_store(pieces).items():
            try:
                self._ask_store(store_id, own, answers)
            except RegionRefusedError as e:
                answers.problem = str(e)
            except ClusterError as e:  # The answers so far are still of use.
                self.is_out_of_time = isinstance(e, OutOfTimeError) and not self.problem
                self.problem = self.problem or str(e)
                return

    def _ask_store(self, store_id: int, left: list[RegionRange], answers: _Answers) -> None:
        seconds = 0.0
        while left and not self.problem and seconds < self._try_seconds:
            services = self._stores.services_of(store_id)
            queued_at, known, locks = time.monotonic(), len(answers.spans), len(answers.locked)
            with progress.waiting(), self._turn(services, store_id) as work:
                answers.queued += (sent_at := time.monotonic()) - queued_at
                own = _first_request(left, self._region_seconds.get(store_id))
                if not self.problem:
                    super()._ask(own, answers)
                seconds, left = time.monotonic() - sent_at, left[len(own) :]
                work.size = sum(each.size for each in answers.spans[known:])
                if len(answers.spans) > known or len(answers.locked) > locks:
                    work.scanned_ranges = len(_sub_ranges(own))
                regions = len({each.region_id for each in own})
                each_took = seconds * max(1, min(work.scanned_ranges, regions)) / regions
                # One quick answer says little about the next Regions.
                before = self._region_seconds.get(store_id, 0.0)
                self._region_seconds[store_id] = max(each_took, before / 2)


def _first_request(pieces: list[RegionRange], region_seconds: float | None) -> list[RegionRange]:
    """Return the first `pieces` that fit a request, if a Region costs TiKV `region_seconds`.

    While that is unknown, a further Region must need no further thread.
    """
    own: list[RegionRange] = []
    for count, more in enumerate(islice(_by_region(pieces), _MOST_REGIONS), 1):
        if region_seconds is None:
            fits = len(more) == 1 and more[0].joins
        else:
            fits = count * region_seconds <= _REQUEST_SECONDS
        if own and not fits:
            break
        own += more
    return own


def _sub_ranges(pieces: Iterable[RegionRange]) -> list[kvrpcpb_pb2.KeyRange]:
    ranges: list[kvrpcpb_pb2.KeyRange] = []
    for piece in pieces:
        if piece.joins and ranges:
            ranges[-1].end_key = piece.end
        else:
            ranges.append(kvrpcpb_pb2.KeyRange(start_key=piece.start, end_key=piece.end))
    return ranges


def _by_store(pieces: Iterable[RegionRange]) -> dict[int, list[RegionRange]]:
    """Return the pieces that have a leader, by its store."""
    by_store = defaultdict[int, list[RegionRange]](list)
    for piece in pieces:
        by_store[piece.store_id].append(piece)
    by_store.pop(0, None)
    return by_store


def _by_region(pieces: Iterable[RegionRange]) -> Iterator[list[RegionRange]]:
    for _, own in groupby(pieces, attrgetter("region_id")):
        while batch := list(islice(own, _BATCH)):
            yield batch


def _cover(
    pieces: Sequence[RegionRange], spans: list[ChangedRange]
) -> tuple[list[ChangedRange], list[KeyRange]]:
    """Match TiKV's responses `spans` to the requested key ranges `pieces`.

    Return the answered ranges with their counts of changed keys, and the unanswered ranges. After
    a merge, a response can reach beyond its piece. Its totals then say nothing, unless they are 0.
    """
    covered, gaps = [], []
    spans = sorted(spans, key=attrgetter("start"), reverse=True)
    for piece in pieces:
        start = piece.start
        while spans and spans[-1].start < piece.end:
            span = spans.pop()
            if span.keys and (span.start < start or span.end > piece.end):
                continue
            if start < span.start:
                gaps.append(KeyRange(start, span.start))
                start = span.start
            if start < (stop := min(span.end, piece.end)):
                covered.append(replace(span, start=start, end=stop))
                start = stop
        if start < piece.end:
            gaps.append(KeyRange(start, piece.end))
    return covered, gaps
