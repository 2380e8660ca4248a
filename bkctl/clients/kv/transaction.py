"""Write keys atomically with TiKV's two-phase commit.

1. prewrite   lock each key with its new value, unless another client wrote it after `start_ts`
2. commit     commit the primary (the first key), which decides the outcome, then the others

The transaction can be rolled back until the primary is committed. A client that finds a leftover
lock checks the primary and resolves the lock. Source: client-go's txnkv/transaction (2pc.go).
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from bkctl.clients.kv.batches import answers_by_region
from bkctl.clients.kv.locks import LockResolver, check_answer
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.codec.proto.kvrpcpb_pb2 import KeyError as Refusal
from bkctl.codec.proto.kvrpcpb_pb2 import Op
from bkctl.codec.tso import physical_ms
from bkctl.errors import ClusterError
from bkctl.process import interrupts, progress
from bkctl.process.deadline import RetryCause
from bkctl.user_data import private_key

Change = tuple[bytes, "bytes | None"]
"""A user key, and its value, or None for a delete."""

# TiKV accepts requests of just under 8 MiB, and values of up to 6 MiB.
_REQUEST_BYTES = 256 << 10
_REQUEST_KEYS = 1024
# The lock TTL is TiDB's, plus an allowance for the number of keys. Heartbeats renew it.
_LOCK_SECONDS = 20.0
_HEARTBEAT_SECONDS = 2.0
_KEYS_A_SECOND = 2000
_OTHERS_SECONDS = 25.0
_AGAIN = "nothing is written; try again"
_ROLLED_BACK = f"the transaction took too long, and another client rolled it back: {_AGAIN}"


class Transaction:
    """A TiKV transaction that writes a set of keys atomically with two-phase commit.

    The changes must be non-empty, in key order, and based on the data as of `start_ts`. `run`
    takes all steps of the protocol.
    """

    def __init__(
        self, stores: StoreClient, start_ts: int, changes: Sequence[Change], jobs: int
    ) -> None:
        """Prepare the transaction. At most `jobs` requests are in flight at a time."""
        self._stores, self._start_ts, self._jobs = stores, start_ts, jobs
        self._primary = changes[0][0]
        self._count = len(changes)
        self._chunks = list(_chunks(changes))
        self._prewritten: list[Sequence[Change]] = []
        self._initial_age_ms, self._started_at = 0, 0.0

    def run(self, check: Callable[[int], object] = lambda commit_ts: None) -> int:
        """Prewrite and commit the transaction, and return the commit timestamp.

        `check` is called with that timestamp, and may raise to prevent the commit. Any error causes
        a rollback. Signals can interrupt only the prewrite.
        """
        try:
            with self.kept_alive():
                self.prewrite()
                with interrupts.deferred():
                    return self.commit(check)
        except BaseException:
            with interrupts.deferred():
                self.roll_back()
            raise

    @contextlib.contextmanager
    def kept_alive(self) -> Iterator[None]:
        """Renew the primary lock during the `with` block, however long another Region stalls.

        Otherwise a changefeed, or any reader of the keys, rolls the transaction back.
        """
        ended = threading.Event()

        def keep() -> None:
            progress.ignore_this_thread()
            while not ended.wait(_HEARTBEAT_SECONDS):
                # If all renewals fail and the lock is removed, the commit reports that.
                with contextlib.suppress(ClusterError):
                    self._renew()

        thread = threading.Thread(target=keep, daemon=True, name="transaction-heartbeat")
        thread.start()
        try:
            yield
        finally:
            ended.set()
            with self._stores.pd.ending():
                thread.join()

    def _renew(self) -> None:
        if self._started_at:
            request = kvrpcpb_pb2.TxnHeartBeatRequest(
                primary_lock=self._primary,
                start_version=self._start_ts,
                advise_lock_ttl=self._ttl_ms(),
            )
            region = self._stores.region_of(self._primary)
            self._stores.try_region(
                region, lambda store: store.tikv.KvTxnHeartBeat, request, _HEARTBEAT_SECONDS
            )

    def _ttl_ms(self) -> int:
        """Return the TTL, counted from `start_ts`, of a lock that is written or renewed now."""
        seconds = time.monotonic() - self._started_at + _LOCK_SECONDS + self._count / _KEYS_A_SECOND
        return self._initial_age_ms + int(seconds * 1000)

    def prewrite(self) -> None:
        """Lock all keys of the transaction, which is the first phase of two-phase commit.

        Raise ClusterError if another client wrote one of the keys after `start_ts`, or keeps it
        locked for too long.
        """
        self._initial_age_ms = physical_ms(self._stores.pd.tso()) - physical_ms(self._start_ts)
        self._started_at = time.monotonic()
        self._prewrite(self._chunks[0])
        self._on_all(self._prewrite, self._chunks[1:])

    def commit(self, check: Callable[[int], object] = lambda commit_ts: None) -> int:
        """Commit all keys, and return the commit timestamp.

        `check` is called with that timestamp first, and may raise to prevent the commit. Raise
        ClusterError if another client rolled the transaction back, or if its outcome is unknown. Do
        not interrupt this call: other clients would have to resolve the remaining locks.
        """
        commit_ts = self._commit_primary(check)
        self._prewritten.clear()
        # A client that finds a remaining lock learns from the primary that it is committed.
        with contextlib.suppress(ClusterError):
            self._on_all(lambda chunk: self._commit(chunk, commit_ts), self._chunks)
        return commit_ts

    def roll_back(self) -> None:
        """Roll back the transaction by removing its locks.

        Do nothing if the transaction was committed, or may have been.
        """
        prewritten, self._prewritten = self._prewritten, []
        # Other clients resolve the remaining locks when their TTL expires.
        with contextlib.suppress(ClusterError):
            self._on_all(self._roll_back, prewritten)

    def _prewrite(self, chunk: Sequence[Change]) -> None:
        self._prewritten.append(chunk)
        resolver = LockResolver(self._stores)
        deadline = self._stores.pd.deadline(_OTHERS_SECONDS)

        def make(changes: Sequence[Change]) -> kvrpcpb_pb2.PrewriteRequest:
            return kvrpcpb_pb2.PrewriteRequest(
                mutations=map(_mutation, changes),
                primary_lock=self._primary,
                start_version=self._start_ts,
                lock_ttl=self._ttl_ms(),
                txn_size=self._count,
                # This lets readers push the commit timestamp instead of waiting.
                min_commit_ts=self._start_ts + 1,
            )

        left = chunk
        while left:
            refused: list[Change] = []
            for changes, answer in self._ask(left, lambda store: store.tikv.KvPrewrite, make):
                if answer.errors:
                    refused += changes
                    for error in answer.errors:
                        _check_conflict(error)
                    open_locks = [resolver.end(error.locked) for error in answer.errors]
                    for lock in filter(None, open_locks):
                        deadline.wait(RetryCause.BUSY, str(lock))
            left = refused

    def _commit_primary(self, check: Callable[[int], object]) -> int:
        while True:
            commit_ts = self._stores.pd.tso()
            check(commit_ts)
            request = kvrpcpb_pb2.CommitRequest(
                start_version=self._start_ts, keys=[self._primary], commit_version=commit_ts
            )
            prewritten, self._prewritten = (
                self._prewritten,
                [],
            )  # From here on, the transaction may be committed.
            try:
                answer, _region = self._stores.call(
                    self._primary, lambda store: store.tikv.KvCommit, request
                )
            except ClusterError as e:
                raise ClusterError(
                    f"{e}; the commit was not confirmed, so it is not known whether the keys are "
                    "written"
                ) from None
            if not answer.error.ListFields():
                return commit_ts
            self._prewritten = prewritten
            if answer.error.HasField("commit_ts_expired"):
                continue
            if "LockNotFound" in answer.error.retryable:
                raise ClusterError(_ROLLED_BACK)
            check_answer(answer.error)

    def _commit(self, chunk: Sequence[Change], commit_ts: int) -> None:
        def make(changes: Sequence[Change]) -> kvrpcpb_pb2.CommitRequest:
            return kvrpcpb_pb2.CommitRequest(
                start_version=self._start_ts,
                keys=[key for key, _ in changes],
                commit_version=commit_ts,
            )

        for _changes, answer in self._ask(chunk, lambda store: store.tikv.KvCommit, make):
            check_answer(answer.error)

    def _roll_back(self, chunk: Sequence[Change]) -> None:
        def make(changes: Sequence[Change]) -> kvrpcpb_pb2.BatchRollbackRequest:
            return kvrpcpb_pb2.BatchRollbackRequest(
                start_version=self._start_ts, keys=[key for key, _ in changes]
            )

        for _changes, answer in self._ask(chunk, lambda store: store.tikv.KvBatchRollback, make):
            check_answer(answer.error)

    def _ask(
        self, chunk: Sequence[Change], method: Any, make: Any
    ) -> Iterator[tuple[Sequence[Change], Any]]:
        return answers_by_region(
            self._stores, chunk, lambda change: change[0], method, make, most=_REQUEST_KEYS
        )

    def _on_all(
        self, work: Callable[[Sequence[Change]], None], chunks: Sequence[Sequence[Change]]
    ) -> None:
        """Call `work` concurrently on each chunk of the transaction's writes, and wait for all."""
        if not chunks:
            return
        with self._stores.pd.threads(self._jobs, "transaction") as threads:
            for _done in threads.map(work, chunks):
                pass


def _chunks(changes: Iterable[Change]) -> Iterator[Sequence[Change]]:
    """Split the changes into chunks that each fit in one request."""
    chunk: list[Change] = []
    size = 0
    for key, value in changes:
        size += len(key) + len(value or b"")
        if chunk and (size > _REQUEST_BYTES or len(chunk) >= _REQUEST_KEYS):
            yield chunk
            chunk, size = [], len(key) + len(value or b"")
        chunk.append((key, value))
    yield chunk


def _mutation(change: Change) -> kvrpcpb_pb2.Mutation:
    key, value = change
    if value is None:
        return kvrpcpb_pb2.Mutation(op=Op.Del, key=key)
    return kvrpcpb_pb2.Mutation(op=Op.Put, key=key, value=value)


def _check_conflict(error: Refusal) -> None:
    """Raise ClusterError if TiKV rejected a prewrite, unless the cause is another lock.

    A lock is not an error yet, because the caller can try to resolve it.
    """
    if error.HasField("conflict") and error.conflict.start_ts == error.conflict.conflict_ts:
        raise ClusterError(_ROLLED_BACK)
    if error.HasField("conflict"):
        key, commit_ts = private_key(error.conflict.key), error.conflict.conflict_commit_ts
        raise ClusterError(
            f"write conflict: key {key} was written by another client at {commit_ts}: {_AGAIN}"
        )
    if not error.HasField("locked"):
        check_answer(error)
        raise ClusterError(
            "TiKV rejected the transaction's write (prewrite) without reporting a reason"
        )


def write_rollback(stores: StoreClient, key: bytes) -> None:
    """Leave a rollback record at a user key. Unlike a transaction, this cannot leave a lock."""
    request = kvrpcpb_pb2.BatchRollbackRequest(start_version=stores.pd.tso(), keys=[key])
    check_answer(stores.call(key, lambda store: store.tikv.KvBatchRollback, request)[0].error)
