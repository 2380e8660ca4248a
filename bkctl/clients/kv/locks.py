"""Resolve the locks of transactions whose client is gone, as every TiKV client does.

The status of the primary key decides a transaction. If its TTL has expired, it is rolled back, or
committed if it is an async commit that has written all of its locks. Its remaining locks are then
committed or rolled back accordingly. A reader can instead push a transaction's min_commit_ts above
the read's timestamp, and then bypass its locks. That is impossible for an async commit.

An expired TTL does not prove that the client is gone. A TTL counts from start_ts, and heartbeats
extend it only from 10 s after the primary lock is written. A large transaction can use up its TTL
before that, while it splits Regions. A bulk DML writes every lock with a TTL of 20 s, however old
it is. So a reader prefers pushing until a grace period is over too, and a caller that cannot push
waits for a bulk DML's heartbeat.

Source: client-go's txnkv/txnlock (lock_resolver.go) and txnkv/transaction (2pc.go,
pipelined_flush.go), TiKV's check_txn_status and flush.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from msgspec import Struct

from bkctl.clients.kv.batches import answers_by_region
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.codec.proto.kvrpcpb_pb2 import Action, CheckTxnStatusResponse, LockInfo, Op
from bkctl.codec.tso import LOGICAL_BITS, physical_ms
from bkctl.errors import ClusterError
from bkctl.user_data import private, private_key

_PAGE = 1024
_KEYS_AT_A_TIME = 256
_REMEMBERED = 4096
_MOST_TRIES = 5
_MAX_DETAILS = 200
_GRACE_MS = 10 * 60_000
# TiDB ends a bulk DML after a day.
_BULK_GRACE_MS = 24 * 3600_000
_BULK_TXN_SIZE = 2**64 - 1
_TWO_HEARTBEATS_MS = 20_000
_WATCH_SECONDS = 1.0
_ALIVE = "its transaction is alive"
_SHARED_PRIMARY = "a shared lock on its primary key hides whether its transaction has ended"
_PUSHED = "the lock's transaction can only commit after the read"
_ROLLED_BACK = frozenset({Action.NoAction, Action.TTLExpireRollback, Action.LockNotExistRollback})


class OpenLock(Struct, frozen=True):
    """A transaction lock that cannot be resolved, because its transaction has not ended.

    `key` and `primary` are user keys. `why` is the reason, for messages.
    """

    key: bytes
    primary: bytes
    start_ts: int
    why: str

    def __str__(self) -> str:
        return f"key {private_key(self.key)} is locked since {self.start_ts}: {self.why}"


class _TxnOutcome(Struct, frozen=True):
    """The outcome of a transaction. `commit_ts` is 0 if it was rolled back."""

    commit_ts: int


class LockResolver:
    """Resolves the locks of abandoned transactions in a running cluster. Not thread-safe.

    `ended` counts the abandoned transactions that were resolved.

    If the set `bypassed` is passed, `resolve` pushes the min_commit_ts of transactions that may be
    alive past the read's timestamp. It adds the start_ts of each transaction that can only commit
    later to the set, and leaves its locks in place. Use a separate set for each read timestamp.
    """

    def __init__(self, stores: StoreClient, bypassed: set[int] | None = None) -> None:
        self._stores = stores
        self._pushes = bypassed is not None
        self._bypassed = set() if bypassed is None else bypassed
        self._bypassed_before = frozenset(self._bypassed)
        self._known: dict[int, _TxnOutcome] = {}
        self.ended = 0

    def resolve(
        self, start: bytes, end: bytes, ts: int, *, may_stop_early: bool = False
    ) -> OpenLock | None:
        """Resolve the locks that block a read of `[start, end)` at `ts`; an empty end is open.

        Return the first lock that remains. If there is none, return None: the leaders of all
        Regions in the range have then applied the outcomes.

        With `may_stop_early`, stop at a full page of one transaction that was just found to commit
        after `ts`. It may have millions of locks, and is usually the only obstacle, so the caller
        reads again first. If that read is blocked too, the caller must not allow this again.

        Raise ClusterError if the cluster does not respond in time or returns inconsistent results.
        """
        remaining: OpenLock | None = None
        key, tries, previous = start, 0, None
        while True:
            # No lock has a timestamp that PD has not issued yet, and TiKV rejects such a timestamp.
            now = self._stores.pd.tso()
            request = kvrpcpb_pb2.ScanLockRequest(
                start_key=key, end_key=end, max_version=min(ts, now), limit=_PAGE
            )
            page, region = self._stores.scan(lambda store: store.tikv.KvScanLock, request)
            if page.error.HasField("locked"):  # An in-memory lock that is still being written.
                lock = page.error.locked
                return OpenLock(lock.key, lock.primary_lock, lock.lock_version, _ALIVE)
            check_answer(page.error)
            # Pushing a transaction past a future timestamp would keep it from committing.
            read_ts = ts if self._pushes and ts <= now else 0
            outcomes, open_lock = self._find_outcomes(
                (lock for lock in page.locks if _blocks(lock, ts)), now, read_ts
            )
            tries = tries + 1 if outcomes == previous else 0
            if outcomes and tries >= _MOST_TRIES:
                raise ClusterError(
                    f"cannot resolve transaction locks: region {region.id} still has locks after "
                    "repeated attempts"
                )
            if outcomes:
                self._clear(key, outcomes)
                previous = outcomes
                continue  # Scan again: the Region may have more locks, or may have split.
            remaining, previous = remaining or open_lock, None
            # A shared lock is one entry, but counts towards the limit once for each of its holders.
            if len(page.locks) < _PAGE and not any(map(_is_shared, page.locks)):
                key = self._stores.user_key(region.end_key)
                if not key or (end and key >= end):
                    return remaining
            elif may_stop_early and self._is_one_newly_bypassed(page.locks):
                return remaining
            else:
                key = page.locks[-1].key + b"\0"

    def _is_one_newly_bypassed(self, locks: Iterable[LockInfo]) -> bool:
        start_ts, *others = {lock.lock_version for lock in locks}
        return not others and start_ts in self._bypassed and start_ts not in self._bypassed_before

    def end(self, lock: LockInfo) -> OpenLock | None:
        """Resolve a lock that blocks a write.

        Unless it is a pessimistic lock, also resolve its transaction's other locks in the Region.
        Return the lock if its transaction is still running, and None if it was resolved. Raise
        ClusterError if the cluster does not respond in time.
        """
        if _is_shared(lock):  # It names no transaction that could be resolved.
            return OpenLock(
                lock.key, b"", lock.lock_version, "other transactions share a lock on it"
            )
        now = self._stores.pd.tso()
        if lock.lock_type == Op.PessimisticLock:
            if self._is_kept_alive(lock, now):
                return OpenLock(lock.key, lock.primary_lock, lock.lock_version, _ALIVE)
            self._release_pessimistic(lock)
            return None
        outcomes, open_lock = self._find_outcomes((lock,), now)
        if outcomes:
            self._clear(lock.key, outcomes)
        return open_lock

    def _is_kept_alive(self, lock: LockInfo, now: int) -> bool:
        """Return whether a pessimistic lock, or the primary lock that it names, has not expired.

        A pessimistic transaction can choose another primary after a failed statement, so the key
        that the lock names says nothing about the transaction's other locks. The request therefore
        changes nothing: with 0 as the current time, no lock counts as expired.
        """
        if not _has_expired(lock.lock_version, lock.lock_ttl, now):
            return True
        status = self._status(lock, now=0, read_ts=0)
        if status.error.HasField("primary_mismatch") or status.error.HasField("txn_not_found"):
            return False
        check_answer(status.error)
        # TiKV before 6.5.3 ignores `verify_is_primary`, and before 5.0 it names no primary.
        is_primary = status.lock_info.primary_lock in (b"", lock.primary_lock)
        return is_primary and not _has_expired(lock.lock_version, status.lock_ttl, now)

    def _release_pessimistic(self, lock: LockInfo) -> None:
        """Remove one pessimistic lock, which holds no data, without ending its transaction."""
        request = kvrpcpb_pb2.PessimisticRollbackRequest(
            start_version=lock.lock_version, for_update_ts=lock.lock_for_update_ts, keys=[lock.key]
        )
        answer, _region = self._stores.call(
            lock.key, lambda store: store.tikv.KVPessimisticRollback, request
        )
        for error in answer.errors:
            check_answer(error)

    def _find_outcomes(
        self, locks: Iterable[LockInfo], now: int, read_ts: int = 0
    ) -> tuple[dict[int, _TxnOutcome], OpenLock | None]:
        """Find out whether the transactions that own these locks were committed or rolled back.

        Return two things: a dict from each ended transaction's start_ts to its outcome, and the
        first lock whose transaction is still open (or None). As a side effect, an abandoned
        transaction is rolled back or committed. If `read_ts` is set, live transactions are pushed
        past it, and those that can only commit after it are bypassed instead of returned.
        """
        outcomes: dict[int, _TxnOutcome] = {}
        undecided: dict[int, str] = {}
        open_lock = None
        for lock in locks:
            start_ts = lock.lock_version
            if start_ts in self._bypassed:
                continue
            if start_ts not in outcomes and start_ts not in undecided:
                found = self._find_outcome(lock, now, read_ts)
                if found == _PUSHED or (
                    isinstance(found, _TxnOutcome) and 0 < read_ts < found.commit_ts
                ):
                    self._bypassed.add(start_ts)
                elif isinstance(found, _TxnOutcome):
                    outcomes[start_ts] = found
                else:
                    undecided[start_ts] = found
            if start_ts in undecided and open_lock is None:
                why = undecided[start_ts]
                open_lock = OpenLock(lock.key, lock.primary_lock, start_ts, why)
        return outcomes, open_lock

    def _find_outcome(self, lock: LockInfo, now: int, read_ts: int) -> _TxnOutcome | str:
        """Return the outcome of a lock's transaction, or the reason why it has none yet.

        An abandoned transaction is rolled back or committed by this call.
        """
        start_ts = lock.lock_version
        if start_ts not in self._known:
            has_expired = _has_expired(start_ts, lock.lock_ttl, now)
            if not has_expired and not read_ts:
                return _ALIVE
            found = self._ask_primary(lock, now, read_ts)
            if not isinstance(found, _TxnOutcome):
                return found
            if len(self._known) >= _REMEMBERED:
                self._known.clear()
            self._known[start_ts] = found
            # The client of a committed bulk DML may still be removing its locks.
            is_bulk_commit = found.commit_ts > 0 and _is_bulk(lock)
            self.ended += has_expired and not is_bulk_commit and not 0 < read_ts < found.commit_ts
        return self._known[start_ts]

    def _ask_primary(self, lock: LockInfo, now: int, read_ts: int) -> _TxnOutcome | str:
        grace_ms = _BULK_GRACE_MS if _is_bulk(lock) else _GRACE_MS
        earlier = max(0, now - (grace_ms << LOGICAL_BITS))
        # TiKV rolls back only a transaction that had already expired at that earlier time.
        status = self._status(lock, earlier, read_ts)
        if _is_refused(status):
            return self._ask_past_shared_lock(lock, earlier)
        is_missing = status.error.HasField("txn_not_found")
        # TiKV before 5.0 reports a lock with a TTL of 0 like a rollback. Asking at `now` ends it.
        if is_missing or _is_locked(status) or not (lock.lock_ttl or status.ListFields()):
            ttl = lock.lock_ttl if is_missing else status.lock_ttl
            is_in_grace = not _has_expired(lock.lock_version, ttl, earlier)
            if is_in_grace and read_ts and _commits_after(read_ts, lock, status):
                return _PUSHED
            if not _has_expired(lock.lock_version, ttl, now):
                return _ALIVE
            if is_in_grace and _is_bulk(lock) and self._shows_life(lock, now):
                return _ALIVE
            # If the primary lock is missing, this prevents a late prewrite.
            status = self._status(lock, now, read_ts, rollback_if_not_exist=is_missing)
        if _is_refused(status):
            return _SHARED_PRIMARY
        check_answer(status.error)
        if status.lock_info.use_async_commit:
            if not _has_expired(lock.lock_version, status.lock_ttl, now):
                return _ALIVE
            end = self._end_async(status.lock_info)
            if end is not None:
                return end
            status = self._status(lock, now, read_ts, force_sync_commit=True)
            if _is_refused(status):
                return _SHARED_PRIMARY
            check_answer(status.error)
        if _is_locked(status):
            return _PUSHED if read_ts and status.action == Action.MinCommitTSPushed else _ALIVE
        if not status.commit_version and status.action not in _ROLLED_BACK:
            return f"TiKV did not commit or roll back its transaction (action {status.action})"
        return _TxnOutcome(status.commit_version)

    def _ask_past_shared_lock(self, lock: LockInfo, earlier: int) -> _TxnOutcome | str:
        """Find the outcome of a transaction whose primary key others hold a shared lock on.

        The transaction has ended, or has not locked that key yet. Only CheckSecondaryLocks tells
        which, and it rolls the transaction back in the second case. So the lock must have expired
        at `earlier`.
        """
        if not _has_expired(lock.lock_version, lock.lock_ttl, earlier):
            return _SHARED_PRIMARY
        request = kvrpcpb_pb2.CheckSecondaryLocksRequest(
            keys=[lock.primary_lock], start_version=lock.lock_version
        )
        answer, _region = self._stores.call(
            lock.primary_lock, lambda store: store.tikv.KvCheckSecondaryLocks, request
        )
        check_answer(answer.error)
        return _ALIVE if answer.locks else _TxnOutcome(answer.commit_ts)

    def _shows_life(self, lock: LockInfo, now: int) -> bool:
        """Watch a bulk DML's primary key for two heartbeats, and return whether its client wrote.

        Each flush of the primary key resets the TTL, which can hide the heartbeats. It also resets
        min_commit_ts, so that is pushed first.
        """
        before, pd = self._status(lock, now=0, read_ts=now), self._stores.pd
        while physical_ms(pd.tso()) < physical_ms(now) + _TWO_HEARTBEATS_MS:
            pd.wait(_WATCH_SECONDS)
            after = self._status(lock, now=0, read_ts=0)
            is_reset = after.lock_info.min_commit_ts < before.lock_info.min_commit_ts
            if is_reset or after.lock_ttl != before.lock_ttl:
                return True
        return False

    def _status(
        self,
        lock: LockInfo,
        now: int,
        read_ts: int,
        *,
        rollback_if_not_exist: bool = False,
        force_sync_commit: bool = False,
    ) -> CheckTxnStatusResponse:
        """Send CheckTxnStatus for the transaction that owns `lock`, and return TiKV's response.

        TiKV rolls the transaction back if its TTL has expired at `now`. Otherwise, it pushes its
        min_commit_ts past `read_ts`, unless that is 0.
        """
        request = kvrpcpb_pb2.CheckTxnStatusRequest(
            primary_key=lock.primary_lock,
            lock_ts=lock.lock_version,
            caller_start_ts=read_ts,
            current_ts=now,
            verify_is_primary=True,
            rollback_if_not_exist=rollback_if_not_exist,
            force_sync_commit=force_sync_commit,
            resolving_pessimistic_lock=lock.lock_type == Op.PessimisticLock,
        )
        primary = lock.primary_lock
        return self._stores.call(primary, lambda store: store.tikv.KvCheckTxnStatus, request)[0]

    def _end_async(self, primary: LockInfo) -> _TxnOutcome | None:
        """Commit or roll back an async-commit transaction, as its secondary locks determine.

        Return the outcome, or None if the transaction fell back to ordinary two-phase commit.
        """
        start_ts, commit_ts = primary.lock_version, primary.min_commit_ts
        reported_commit_ts: int | None = None
        for keys, answer in self._by_region(
            primary.secondaries,
            lambda store: store.tikv.KvCheckSecondaryLocks,
            lambda keys: kvrpcpb_pb2.CheckSecondaryLocksRequest(keys=keys, start_version=start_ts),
        ):
            check_answer(answer.error)
            if len(answer.locks) < len(keys):
                # If one key is committed or rolled back, the entire transaction is.
                if reported_commit_ts not in (None, answer.commit_ts):
                    raise ClusterError(
                        f"cannot resolve locks: the keys of transaction {start_ts} have different "
                        "commit timestamps, so the cluster's data is inconsistent"
                    )
                reported_commit_ts = answer.commit_ts
                continue
            if not all(lock.use_async_commit for lock in answer.locks):
                return None
            commit_ts = max(commit_ts, *(lock.min_commit_ts for lock in answer.locks))
        if reported_commit_ts and reported_commit_ts < commit_ts:
            raise ClusterError(
                f"cannot resolve locks: transaction {start_ts} was committed at "
                f"{reported_commit_ts}, before the min_commit_ts of one of its locks"
            )
        end = _TxnOutcome(commit_ts if reported_commit_ts is None else reported_commit_ts)
        for _keys, answer in self._by_region(
            [*primary.secondaries, primary.key],
            lambda store: store.tikv.KvResolveLock,
            lambda keys: kvrpcpb_pb2.ResolveLockRequest(
                start_version=start_ts, commit_version=end.commit_ts, keys=keys
            ),
        ):
            check_answer(answer.error)
        return end

    def _clear(self, key: bytes, outcomes: dict[int, _TxnOutcome]) -> None:
        """Commit or roll back the locks of finished transactions in the Region that contains `key`.

        `outcomes` maps the start_ts of each transaction to its outcome.
        """
        infos = [kvrpcpb_pb2.TxnInfo(txn=ts, status=end.commit_ts) for ts, end in outcomes.items()]
        request = kvrpcpb_pb2.ResolveLockRequest(txn_infos=infos)
        answer, _region = self._stores.call(key, lambda store: store.tikv.KvResolveLock, request)
        check_answer(answer.error)

    def _by_region(self, keys: Iterable[bytes], method: Any, make: Any) -> Iterator[Any]:
        """Send one request per batch of keys in a Region, and yield each batch with its response.

        `method` selects the RPC, and `make` builds the request for a batch.
        """
        ordered = sorted(set(keys))
        return answers_by_region(self._stores, ordered, bytes, method, make, most=_KEYS_AT_A_TIME)


def _blocks(lock: LockInfo, ts: int) -> bool:
    """Return whether the lock blocks a read at `ts`."""
    if lock.lock_type not in (Op.Put, Op.Del):
        return False
    return lock.lock_version <= ts and lock.min_commit_ts <= ts


def _commits_after(read_ts: int, lock: LockInfo, status: CheckTxnStatusResponse) -> bool:
    """Return whether the open transaction of `lock` can only commit after `read_ts`."""
    if status.error.HasField("txn_not_found"):
        # Two-phase commit takes its commit timestamp from PD after it has locked all keys.
        return not lock.use_async_commit
    if status.lock_info.use_async_commit:
        # It cannot be pushed, but it commits at the highest min_commit_ts of its locks.
        return read_ts < status.lock_info.min_commit_ts
    return status.action == Action.MinCommitTSPushed


def _is_locked(status: CheckTxnStatusResponse) -> bool:
    """Return whether the primary key is still locked. TiKV before 5.0 sends no `lock_info`."""
    is_pushed = status.action == Action.MinCommitTSPushed
    return is_pushed or status.lock_ttl > 0 or status.HasField("lock_info")


def _is_shared(lock: LockInfo) -> bool:
    return lock.lock_type == Op.SharedLock


def _is_refused(status: CheckTxnStatusResponse) -> bool:
    """Return whether TiKV did not look the status up, because the primary key has a shared lock."""
    return _is_shared(status.error.primary_mismatch.lock_info)


def _is_bulk(lock: LockInfo) -> bool:
    """Return whether a bulk DML, which TiKV calls a pipelined transaction, wrote the lock."""
    return lock.txn_size == _BULK_TXN_SIZE


def _has_expired(start_ts: int, ttl: int, now: int) -> bool:
    return physical_ms(start_ts) + ttl < physical_ms(now)


def check_answer(error: kvrpcpb_pb2.KeyError) -> None:
    """Raise ClusterError if TiKV's response to a transaction request reports an error for a key."""
    if error.ListFields():
        field, value = error.ListFields()[0]
        details = " ".join(str(value).split())[:_MAX_DETAILS]
        raise ClusterError(
            f"TiKV rejected a transaction request: {field.name.replace('_', ' ')}: "
            f"{private(details)}"
        )
