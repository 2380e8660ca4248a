"""Ends transactions whose client is gone, as every client of a cluster does that meets their locks.

TiKV judges: a transaction counts for what its primary key came to; one whose time (TTL) is over is
rolled back, or, if it is an async commit with all of its locks, committed. Then the locks that it
left are turned into what they stand for. One that is alive is left as it is, and not hurried.

Source: client-go's txnkv/txnlock (lock_resolver.go), TiKV's check_txn_status.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from msgspec import Struct

from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.codec.proto.kvrpcpb_pb2 import Action, CheckTxnStatusResponse, LockInfo, Op
from bkctl.codec.tso import physical_ms
from bkctl.errors import ClusterError
from bkctl.tikv.batches import answers_by_region
from bkctl.tikv.tikv import StoreClient

_PAGE = 1024
_KEYS_AT_A_TIME = 256
_REMEMBERED = 4096
_MOST_TRIES = 5
_MOST_TOLD = 200
_ALIVE = "its transaction is alive"
_ROLLED_BACK = frozenset({Action.NoAction, Action.TTLExpireRollback, Action.LockNotExistRollback})


class OpenLock(Struct, frozen=True):
    """A lock that stays, as its transaction does not end; keys are user keys."""

    key: bytes
    primary: bytes
    start_ts: int
    why: str

    def __str__(self) -> str:
        return f"key {self.key.hex().upper()} is locked since {self.start_ts}: {self.why}"


class _End(Struct, frozen=True):
    """What a transaction came to: `commit_ts` is 0 for one that is rolled back."""

    commit_ts: int


class LockResolver:
    """For one thread; `ended` are the transactions that it found an end of."""

    def __init__(self, stores: StoreClient) -> None:
        self._stores = stores
        self._known: dict[int, _End] = {}
        self.ended = 0

    def resolve(self, start: bytes, end: bytes, ts: int) -> OpenLock | None:
        """Take away the locks that keep a snapshot at `ts` of [start, end) from being known.

        An empty end is infinity. Returns the first lock that stays, None if there is none: then the
        leaders of all regions of the range have applied what the locks stood for. Raises
        ClusterError where the cluster does not answer in time, or contradicts itself.
        """
        stays: OpenLock | None = None
        key, tries, before = start, 0, None
        while True:
            # Nothing is locked by a timestamp that was not given out yet, and TiKV wants no such.
            now = self._stores.pd.tso()
            request = kvrpcpb_pb2.ScanLockRequest(
                start_key=key, end_key=end, max_version=min(ts, now), limit=_PAGE
            )
            page, region = self._stores.scan(lambda store: store.tikv.KvScanLock, request)
            if page.error.HasField("locked"):  # in memory only, on its way to the store
                lock = page.error.locked
                return OpenLock(lock.key, lock.primary_lock, lock.lock_version, _ALIVE)
            check_answer(page.error)
            ends, open_lock = self._judge((lock for lock in page.locks if _blocks(lock, ts)), now)
            tries = tries + 1 if ends == before else 0
            if ends and tries >= _MOST_TRIES:
                raise ClusterError(f"region {region.id} keeps locks that it was told to resolve")
            if ends:
                self._clear(key, ends)
                before = ends
                continue  # look again: the region may have more, or have been split meanwhile
            stays, before = stays or open_lock, None
            if len(page.locks) < _PAGE:
                key = self._stores.user_key(region.end_key)
                if not key or (end and key >= end):
                    return stays
            else:
                key = page.locks[-1].key + b"\0"

    def end(self, lock: LockInfo) -> OpenLock | None:
        """Take away a lock that is in the way of a write, with others of its transaction near it.

        Returns it if it stays, as its transaction is alive. Raises as `resolve` does.
        """
        ends, stays = self._judge((lock,), self._stores.pd.tso())
        if ends:
            self._clear(lock.key, ends)
        return stays

    def _judge(
        self, locks: Iterable[LockInfo], now: int
    ) -> tuple[dict[int, _End], OpenLock | None]:
        """The ends of locks' transactions by start_ts, and the first lock whose has none."""
        ends: dict[int, _End] = {}
        undecided: dict[int, str] = {}
        stays = None
        for lock in locks:
            start_ts = lock.lock_version
            if start_ts not in ends and start_ts not in undecided:
                found = self._end_of(lock, now)
                if isinstance(found, _End):
                    ends[start_ts] = found
                else:
                    undecided[start_ts] = found
            if start_ts in undecided and stays is None:
                why = undecided[start_ts]
                stays = OpenLock(lock.key, lock.primary_lock, start_ts, why)
        return ends, stays

    def _end_of(self, lock: LockInfo, now: int) -> _End | str:
        """What a lock's transaction came to, which ends here if it is over; or why it does not."""
        start_ts = lock.lock_version
        if start_ts not in self._known:
            if not _is_over(start_ts, lock.lock_ttl, now):
                return _ALIVE
            found = self._ask_primary(lock, now)
            if not isinstance(found, _End):
                return found
            if len(self._known) >= _REMEMBERED:
                self._known.clear()
            self._known[start_ts] = found
            self.ended += 1
        return self._known[start_ts]

    def _ask_primary(self, lock: LockInfo, now: int) -> _End | str:
        status = self._status(lock, now)
        if status.error.HasField("txn_not_found"):
            # No trace of the primary, and too late for one: it is not to come any more.
            status = self._status(lock, now, rollback_if_not_exist=True)
        check_answer(status.error)
        if status.lock_ttl and status.lock_info.use_async_commit:
            if not _is_over(lock.lock_version, status.lock_ttl, now):
                return _ALIVE
            end = self._end_async(status.lock_info)
            if end is not None:
                return end
            status = self._status(lock, now, force_sync_commit=True)
            check_answer(status.error)
        if status.lock_ttl:
            return _ALIVE
        if not status.commit_version and status.action not in _ROLLED_BACK:
            return f"the cluster does not decide its transaction (action {status.action})"
        return _End(status.commit_version)

    def _status(
        self,
        lock: LockInfo,
        now: int,
        *,
        rollback_if_not_exist: bool = False,
        force_sync_commit: bool = False,
    ) -> CheckTxnStatusResponse:
        """The state of the primary; with a caller_start_ts, a living one would be hurried."""
        request = kvrpcpb_pb2.CheckTxnStatusRequest(
            primary_key=lock.primary_lock,
            lock_ts=lock.lock_version,
            current_ts=now,
            verify_is_primary=True,
            rollback_if_not_exist=rollback_if_not_exist,
            force_sync_commit=force_sync_commit,
        )
        primary = lock.primary_lock
        return self._stores.call(primary, lambda store: store.tikv.KvCheckTxnStatus, request)[0]

    def _end_async(self, primary: LockInfo) -> _End | None:
        """End an async commit by its secondaries; None if it is to be judged like any other."""
        start_ts, commit_ts = primary.lock_version, primary.min_commit_ts
        missing: int | None = None
        for keys, answer in self._by_region(
            primary.secondaries,
            lambda store: store.tikv.KvCheckSecondaryLocks,
            lambda keys: kvrpcpb_pb2.CheckSecondaryLocksRequest(keys=keys, start_version=start_ts),
        ):
            check_answer(answer.error)
            if len(answer.locks) < len(keys):
                # One is committed or rolled back, and so are all.
                if missing not in (None, answer.commit_ts):
                    raise ClusterError(
                        f"transaction {start_ts} has two ends; the cluster is damaged"
                    )
                missing = answer.commit_ts
                continue
            if not all(lock.use_async_commit for lock in answer.locks):
                return None
            commit_ts = max(commit_ts, *(lock.min_commit_ts for lock in answer.locks))
        if missing and missing < commit_ts:
            raise ClusterError(f"transaction {start_ts} was committed too early: {missing}")
        end = _End(commit_ts if missing is None else missing)
        for _keys, answer in self._by_region(
            [*primary.secondaries, primary.key],
            lambda store: store.tikv.KvResolveLock,
            lambda keys: kvrpcpb_pb2.ResolveLockRequest(
                start_version=start_ts, commit_version=end.commit_ts, keys=keys
            ),
        ):
            check_answer(answer.error)
        return end

    def _clear(self, key: bytes, ends: dict[int, _End]) -> None:
        """Have the region of a key turn all locks of transactions into what they came to."""
        infos = [kvrpcpb_pb2.TxnInfo(txn=ts, status=end.commit_ts) for ts, end in ends.items()]
        request = kvrpcpb_pb2.ResolveLockRequest(txn_infos=infos)
        answer, _region = self._stores.call(key, lambda store: store.tikv.KvResolveLock, request)
        check_answer(answer.error)

    def _by_region(self, keys: Iterable[bytes], method: Any, make: Any) -> Iterator[Any]:
        """Ask for keys, some of one region at a time: (keys, answer) until all were asked for."""
        ordered = sorted(set(keys))
        return answers_by_region(self._stores, ordered, bytes, method, make, most=_KEYS_AT_A_TIME)


def _blocks(lock: LockInfo, ts: int) -> bool:
    """Whether a snapshot at `ts` cannot know what the lock's key holds."""
    if lock.lock_type not in (Op.Put, Op.Del):
        return False
    return lock.lock_version <= ts and lock.min_commit_ts <= ts


def _is_over(start_ts: int, ttl: int, now: int) -> bool:
    return physical_ms(start_ts) + ttl < physical_ms(now)


def check_answer(error: kvrpcpb_pb2.KeyError) -> None:
    """Raise ClusterError for an answer that is an error of a key."""
    if error.ListFields():
        field, value = error.ListFields()[0]
        told = " ".join(str(value).split())[:_MOST_TOLD]
        raise ClusterError(f"the cluster cannot tell: {field.name.replace('_', ' ')}: {told}")
