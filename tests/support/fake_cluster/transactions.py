"""TiKV's commands that check and resolve abandoned transactions.

Each function reads the leader's records, and appends its writes to `Ending.changes`. Source: TiKV's
`txn/commands` and `txn/actions` (check_txn_status, check_secondary_locks, cleanup, commit).
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.codec.proto.kvrpcpb_pb2 import Action, CheckTxnStatusRequest, CheckTxnStatusResponse
from tests.support.fake_cluster.data import Change, StoreData
from tests.support.fake_cluster.records import (
    MAX_TS,
    Lock,
    Write,
    encode_key,
    parse_lock,
    parse_write,
    shared_info,
    split_version,
    versioned,
)

_LOGICAL_BITS = 18
BULK_TXN_SIZE = 2**64 - 1


class Denied(Exception):
    """A command's failure for one key; `error` is the KeyError message for the response."""

    def __init__(self, error: kvrpcpb_pb2.KeyError) -> None:
        super().__init__(str(error))
        self.error = error


@dataclass(frozen=True, slots=True)
class _End:
    """A transaction's status in the write CF; `commit_ts` is 0 if rolled back, None if unknown.

    If it is unknown, `overlapped` is another transaction's record at this one's start_ts, and
    `fence` is the commit timestamp of the next put or delete.
    """

    commit_ts: int | None
    overlapped: Write | None = None
    fence: int = 0


@dataclass(slots=True)
class Ending:
    """Collects the changes that commit or roll back the transaction `start_ts`."""

    data: StoreData
    start_ts: int
    changes: list[Change] = field(default_factory=list)

    def lock_on(self, raw_key: bytes) -> Lock | None:
        """Return any transaction's lock on a key, or None if there is none or it is shared."""
        record = self.data.get("lock", b"z" + encode_key(raw_key))
        return None if record is None or record[:1] == b"H" else parse_lock(record)

    def end_at(self, raw_key: bytes) -> _End:
        """Return the transaction's status according to a key's write records."""
        fence = 0
        start = versioned(raw_key, MAX_TS)
        for key, record in self.data.scan("write", start, versioned(raw_key, 0) + b"\0"):
            write, commit_ts = parse_write(record), split_version(key)[1]
            if write.start_ts == self.start_ts:
                return _End(0 if write.kind == "R" else commit_ts)
            if commit_ts == self.start_ts:
                return _End(0) if write.has_rollback else _End(None, write, fence)
            if write.kind in "PD":
                fence = commit_ts
            if commit_ts < self.start_ts:
                break
        return _End(None)

    def unlock(self, raw_key: bytes) -> None:
        """Remove the lock on a key."""
        self.changes.append(Change("lock", b"z" + encode_key(raw_key), None))

    def leave_rollback(self, raw_key: bytes, end: _End, is_protected: bool) -> None:
        """Record the rollback in the write CF, so that a late prewrite fails."""
        if end.overlapped is None:
            record = Write("R", self.start_ts, b"p" if is_protected else None)
        elif is_protected:
            record = replace(end.overlapped, has_rollback=True, gc_fence=end.fence)
        else:
            return
        self.changes.append(Change("write", versioned(raw_key, self.start_ts), record.to_bytes()))

    def roll_back(self, raw_key: bytes, lock: Lock) -> None:
        """Remove the transaction's lock and value from a key, and record the rollback."""
        end = self.end_at(raw_key)
        assert not end.commit_ts, "a committed key is locked by the same transaction"
        if end.commit_ts is None:
            if lock.kind == "P" and lock.short_value is None:
                self.changes.append(Change("default", versioned(raw_key, self.start_ts), None))
            is_flushed = lock.txn_size == BULK_TXN_SIZE
            self.leave_rollback(raw_key, end, is_protected=raw_key == lock.primary or is_flushed)
        self.unlock(raw_key)

    def clean_up(self, raw_key: bytes) -> None:
        """Roll a key back, locked or not."""
        lock = self.lock_on(raw_key)
        if lock and lock.start_ts == self.start_ts:
            self.roll_back(raw_key, lock)
            return
        end = self.end_at(raw_key)
        if end.commit_ts:
            raise Denied(kvrpcpb_pb2.KeyError(abort=f"committed at {end.commit_ts}"))
        if end.commit_ts is None:
            self.leave_rollback(raw_key, end, is_protected=False)

    def commit(self, raw_key: bytes, commit_ts: int) -> None:
        """Replace the transaction's lock with a write record; only remove a pessimistic lock."""
        lock = self.lock_on(raw_key)
        if lock is None or lock.start_ts != self.start_ts:
            if not self.end_at(raw_key).commit_ts:
                missing = kvrpcpb_pb2.TxnLockNotFound(key=raw_key)
                told = "TxnLockNotFound"
                raise Denied(kvrpcpb_pb2.KeyError(retryable=told, txn_lock_not_found=missing))
            return
        if commit_ts < lock.min_commit_ts:
            expired = kvrpcpb_pb2.CommitTsExpired(
                start_ts=self.start_ts,
                attempted_commit_ts=commit_ts,
                key=raw_key,
                min_commit_ts=lock.min_commit_ts,
            )
            raise Denied(kvrpcpb_pb2.KeyError(commit_ts_expired=expired))
        if lock.kind != "S":
            record = Write(lock.kind, self.start_ts, lock.short_value)
            if commit_ts in lock.rollbacks:
                record = replace(record, has_rollback=True)
            self.changes.append(Change("write", versioned(raw_key, commit_ts), record.to_bytes()))
        self.unlock(raw_key)


def flushed_lock(primary: bytes, start_ts: int, value: bytes, generation: int = 1) -> Lock:
    """Return the lock that a bulk DML's flush writes, also over its own earlier lock."""
    return Lock(
        "P",
        primary,
        start_ts,
        ttl=20_000,
        short_value=value,
        txn_size=BULK_TXN_SIZE,
        min_commit_ts=start_ts + 1,
        rest=b"g" + generation.to_bytes(8, "big"),
    )


def check_status(
    ending: Ending, request: CheckTxnStatusRequest, *, unlocks_stale: bool
) -> CheckTxnStatusResponse:
    """Return a transaction's status from its primary key; roll it back if its TTL has expired.

    With `unlocks_stale`, a pessimistic lock that names another primary counts as no lock.
    """
    primary = request.primary_key
    if (ending.data.get("lock", b"z" + encode_key(primary)) or b"")[:1] == b"H":
        mismatch = kvrpcpb_pb2.PrimaryMismatch(lock_info=shared_info(primary))
        raise Denied(kvrpcpb_pb2.KeyError(primary_mismatch=mismatch))
    lock = ending.lock_on(primary)
    if lock is None or lock.start_ts != ending.start_ts:
        return _without_lock(ending, request)
    if request.verify_is_primary and lock.primary != primary:
        if lock.kind != "S" or request.resolving_pessimistic_lock or not unlocks_stale:
            mismatch = kvrpcpb_pb2.PrimaryMismatch(lock_info=lock.info(primary))
            raise Denied(kvrpcpb_pb2.KeyError(primary_mismatch=mismatch))
        response = _without_lock(ending, request)
        ending.unlock(primary)
        return response
    is_over = _physical(lock.start_ts) + lock.ttl < _physical(request.current_ts)
    if lock.is_async and not request.force_sync_commit:
        return CheckTxnStatusResponse(lock_ttl=lock.ttl, lock_info=lock.info(primary))
    if is_over and lock.kind == "S" and request.resolving_pessimistic_lock:
        ending.unlock(primary)
        return CheckTxnStatusResponse(action=Action.TTLExpirePessimisticRollback)
    if is_over:
        ending.roll_back(primary, lock)
        return CheckTxnStatusResponse(action=Action.TTLExpireRollback)
    caller = request.caller_start_ts
    if lock.min_commit_ts and caller != MAX_TS and caller >= lock.min_commit_ts:
        lock = replace(lock, min_commit_ts=max(caller + 1, request.current_ts))
        ending.changes.append(Change("lock", b"z" + encode_key(primary), lock.to_bytes()))
    is_pushed = caller == MAX_TS or 0 < caller < lock.min_commit_ts
    action = Action.MinCommitTSPushed if is_pushed else Action.NoAction
    return CheckTxnStatusResponse(lock_ttl=lock.ttl, lock_info=lock.info(primary), action=action)


def _without_lock(ending: Ending, request: CheckTxnStatusRequest) -> CheckTxnStatusResponse:
    end = ending.end_at(request.primary_key)
    if end.commit_ts is not None:
        return CheckTxnStatusResponse(commit_version=end.commit_ts)
    if not request.rollback_if_not_exist:
        missing = kvrpcpb_pb2.TxnNotFound(start_ts=ending.start_ts, primary_key=request.primary_key)
        raise Denied(kvrpcpb_pb2.KeyError(txn_not_found=missing))
    if request.resolving_pessimistic_lock:
        return CheckTxnStatusResponse(action=Action.LockNotExistDoNothing)
    _mark_on_other(ending, request.primary_key, end)
    ending.leave_rollback(request.primary_key, end, is_protected=True)
    return CheckTxnStatusResponse(action=Action.LockNotExistRollback)


def check_secondaries(ending: Ending, keys: list[bytes]) -> kvrpcpb_pb2.CheckSecondaryLocksResponse:
    """Return the transaction's locks on `keys`, or its commit timestamp if a key is not locked.

    A key that is neither locked nor committed is rolled back, and the transaction with it.
    """
    locks = []
    for raw_key in keys:
        lock = ending.lock_on(raw_key)
        is_ours = lock is not None and lock.start_ts == ending.start_ts
        if lock is not None and is_ours and lock.kind != "S":
            locks.append(lock.info(raw_key))
            continue
        end = ending.end_at(raw_key)
        if is_ours:
            ending.unlock(raw_key)
        if end.commit_ts is None:
            _mark_on_other(ending, raw_key, end)
            ending.leave_rollback(raw_key, end, is_protected=True)
        return kvrpcpb_pb2.CheckSecondaryLocksResponse(commit_ts=end.commit_ts or 0)
    return kvrpcpb_pb2.CheckSecondaryLocksResponse(locks=locks)


def _mark_on_other(ending: Ending, raw_key: bytes, end: _End) -> None:
    """Record a rollback in another transaction's async lock, whose commit could overwrite it."""
    lock = ending.lock_on(raw_key)
    if lock is None or end.overlapped or lock.start_ts == ending.start_ts or not lock.is_async:
        return
    if ending.start_ts >= lock.min_commit_ts:
        marked = replace(lock, rollbacks=(*lock.rollbacks, ending.start_ts))
        ending.changes.append(Change("lock", b"z" + encode_key(raw_key), marked.to_bytes()))


def _physical(ts: int) -> int:
    return ts >> _LOGICAL_BITS
