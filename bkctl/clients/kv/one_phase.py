"""Write many keys in one-phase transactions: one request each, within one Region, without locks.

Such a transaction leaves nothing that could expire, delay a subscriber's checkpoint or need a
rollback. It has no `max_commit_ts`, because TiKV could otherwise fall back to locks.

Each answer says how long the write has waited in the store's queues, as the application's writes
then do too. The writer rests for a multiple of that time. So however many writers there are, they
keep the queues short, and they are fast on an idle store.

Source: TiKV's src/storage/txn/commands/prewrite.rs, and components/tracker.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator

import numpy as np
from msgspec import Struct

from bkctl.clients.kv.locks import LockResolver, check_answer
from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.tikv import DEADLINE_SECONDS, StoreClient
from bkctl.codec.proto.kvrpcpb_pb2 import Op, PrewriteRequest, PrewriteResponse
from bkctl.codec.string_assembly import concatenated
from bkctl.codec.strings import I64, U8, ByteStrings, Mask
from bkctl.errors import ClusterError
from bkctl.process import heartbeat
from bkctl.process.deadline import Deadline, RetryCause

_MOST_KEYS, _MOST_BYTES = 2048, 256 << 10
_REST_FACTOR, _MOST_REST_SECONDS = 8, 5.0
_LOCK_MS = 3000


class OnePhaseWriter(Struct, frozen=True):
    """Commits sorted changes in order, one transaction at a time. Threads may share it.

    - `seconds`: how long to retry if a Region accepts no write, or a key is locked.
    - `take`: throttles the bytes.
    - `guard`: raises an error if this process may not write any more.
    """

    stores: StoreClient
    seconds: float
    take: Callable[[int], None] | None
    guard: Callable[[], object]

    def insert(self, keys: ByteStrings, values: ByteStrings) -> Iterator[tuple[int, int]]:
        """Write pairs, but overwrite none. Yield the positions of each transaction that is refused.

        One of its keys exists, which can also be the result of an attempt whose answer was lost.
        """
        ops = np.full(len(keys), Op.Insert)
        for first, stop, commit_ts in self._commit_all(keys, _mutations(ops, keys, values)):
            if not commit_ts:
                yield first, stop

    def overwrite(self, keys: ByteStrings, values: ByteStrings, is_deleted: Mask) -> int:
        """Write and delete at least one key, and return the highest commit timestamp."""
        mutations = _mutations(np.where(is_deleted, Op.Del, Op.Put), keys, values)
        return max(commit_ts for _, _, commit_ts in self._commit_all(keys, mutations))

    def _commit_all(
        self, keys: ByteStrings, mutations: ByteStrings
    ) -> Iterator[tuple[int, int, int]]:
        """Yield each transaction's positions, and its commit timestamp, or 0 if a key exists."""
        stores, first, paid = self.stores, 0, 0
        ends, deadline = mutations.starts + mutations.lengths, None
        while first < len(keys):
            heartbeat.beat()
            start = int(mutations.starts[first])
            stop = max(first + 1, int(ends.searchsorted(start + _MOST_BYTES)))
            stop = min(stop, first + _MOST_KEYS)
            if self.take is not None and paid < ends[stop - 1]:
                self.take(int(ends[stop - 1]) - paid)
                paid = int(ends[stop - 1])
            deadline = deadline or stores.pd.deadline(self.seconds)
            region = stores.region_of(keys[first])
            if end_key := stores.user_key(region.end_key):
                stop = bisect_left(keys, end_key, first, stop)
            request = self._request(keys[first], mutations.data[start : ends[stop - 1]])
            try:
                answer = stores.try_region(region, lambda store: store.tikv.KvPrewrite, request)
            except RegionRefusedError as e:
                deadline.wait(e.cause, str(e), e.at_least)
                continue
            if self._is_final(answer, deadline):
                yield first, stop, answer.one_pc_commit_ts
                first, deadline = stop, None
                stores.pd.wait(rest_after(answer))

    def _request(self, primary: bytes, mutations: U8) -> PrewriteRequest:
        request = PrewriteRequest.FromString(mutations.tobytes())
        request.primary_lock, request.txn_size = primary, len(request.mutations)
        request.lock_ttl, request.try_one_pc = _LOCK_MS, True
        # However late the request arrives, it conflicts with every write after this timestamp. The
        # guard is therefore asked afterwards, and the request needs no time limit from it.
        request.start_version = self.stores.pd.tso()
        self.guard()
        return request

    def _is_final(self, answer: PrewriteResponse, deadline: Deadline) -> bool:
        """Return whether a transaction is committed or meets an existing key; or wait to retry."""
        if not (answer.errors or answer.one_pc_commit_ts):
            raise ClusterError("TiKV has locked the keys of a transaction, and not committed them")
        resolver = LockResolver(self.stores)
        for error in answer.errors:
            if error.HasField("already_exist"):
                return True
            if error.HasField("conflict"):
                deadline.wait(RetryCause.MOVED, "another client keeps writing the same keys")
            elif not error.HasField("locked"):
                check_answer(error)
                raise ClusterError("TiKV has rejected a transaction without a reason")
            elif (lock := resolver.end(error.locked)) is not None:
                deadline.wait(RetryCause.BUSY, str(lock))
                break
        return not answer.errors


def write_marker(stores: StoreClient, key: bytes, value: bytes | None) -> None:
    """Write one key of bkctl's own, or delete it if `value` is None."""
    seconds = stores.pd.region_deadline(DEADLINE_SECONDS).left
    writer = OnePhaseWriter(stores, seconds, take=None, guard=lambda: None)
    keys, values = ByteStrings.of([key]), ByteStrings.of([value or b""])
    writer.overwrite(keys, values, np.array([value is None]))


def rest_after(answer: PrewriteResponse) -> float:
    """Return the seconds for which a writer must rest after a transaction."""
    times = answer.exec_details_v2.write_detail
    waited = sum(nanoseconds for _, nanoseconds in times.ListFields()) / 1e9
    return float(min(_MOST_REST_SECONDS, _REST_FACTOR * waited))


def _mutations(ops: I64, keys: ByteStrings, values: ByteStrings) -> ByteStrings:
    """Encode each change as the field `mutations` of a request, in one buffer.

    12 length   08 op   12 length key   1A length value
    """
    values = ByteStrings(values.data, values.starts, np.where(ops == Op.Del, 0, values.lengths))
    head, middle = np.empty((len(keys), 12), np.uint8), np.empty((len(keys), 5), np.uint8)
    head[:, 0], head[:, 1:5] = 0x12, _varints(keys.lengths + values.lengths + 12)
    head[:, 5], head[:, 6] = 0x08, ops
    head[:, 7], head[:, 8:] = 0x12, _varints(keys.lengths)
    middle[:, 0], middle[:, 1:] = 0x1A, _varints(values.lengths)
    before, between = (ByteStrings.of_rows(e, np.full(len(e), e.shape[1])) for e in (head, middle))
    return concatenated(before, keys, between, values)


def _varints(numbers: I64) -> U8:
    """Encode numbers below 256 Mi in four bytes each. Protobuf accepts leading zeros."""
    groups = (numbers[:, None] >> np.arange(0, 28, 7) & 0x7F).astype(np.uint8)
    groups[:, :3] |= 0x80
    return groups
