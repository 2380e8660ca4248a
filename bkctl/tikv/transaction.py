"""Writes keys all at once, or none of them, as any client of a cluster does: in two phases.

1. prewrite   each key is locked, with what it is to hold, if nobody wrote to it since `start_ts`
2. commit     the primary, the first key, decides; the others follow

Until the primary is committed all can be rolled back. Whoever meets a lock that was left behind
asks the primary, and finishes what was begun. Source: client-go's txnkv/transaction (2pc.go).
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.codec.proto.kvrpcpb_pb2 import KeyError as Refusal
from bkctl.codec.proto.kvrpcpb_pb2 import Op
from bkctl.codec.tso import physical_ms
from bkctl.errors import ClusterError
from bkctl.tikv.batches import answers_by_region
from bkctl.tikv.deadline import RetryCause
from bkctl.tikv.locks import LockResolver, check_answer
from bkctl.tikv.tikv import StoreClient

Change = tuple[bytes, "bytes | None"]
"""A user key, and its value, or None for a delete."""

# TiKV takes 8 MiB in a request, less a little, and values up to 6 MiB.
_REQUEST_BYTES = 256 << 10
_REQUEST_KEYS = 1024
# How long locks live whose client is gone: a while, and what their number may take.
_LOCK_SECONDS = 10.0
_KEYS_A_SECOND = 2000
_OTHERS_SECONDS = 25.0
_AGAIN = "nothing is written; try again"
_ROLLED_BACK = f"others rolled the transaction back, as it took too long: {_AGAIN}"


class Transaction:
    """Of changes whose keys ascend, one at least; as of `start_ts` they were found to be needed.

    To be used by one thread: `prewrite`, `commit`; and `roll_back` after whatever goes wrong.
    """

    def __init__(
        self, stores: StoreClient, start_ts: int, changes: Sequence[Change], jobs: int
    ) -> None:
        """So many requests are on their way at a time as there are `jobs`."""
        self._stores, self._start_ts, self._jobs = stores, start_ts, jobs
        self._primary = changes[0][0]
        self._count = len(changes)
        self._chunks = list(_chunks(changes))
        self._begun: list[Sequence[Change]] = []
        self._born_ms, self._born = 0, 0.0

    def prewrite(self) -> None:
        """Lock all keys.

        Raises ClusterError where somebody else wrote to one since, or holds it for long.
        """
        self._born_ms = physical_ms(self._stores.pd.tso()) - physical_ms(self._start_ts)
        self._born = time.monotonic()
        self._prewrite(self._chunks[0])
        self._on_all(self._prewrite, self._chunks[1:])

    def commit(self, check: Callable[[int], None] = lambda commit_ts: None) -> int:
        """Have all keys hold what they were locked for; the timestamp from which on they do.

        `check` may raise what speaks against that. Raises ClusterError where the transaction was
        rolled back by others, as it took too long, or where no answer tells whether it is
        committed. Not to be broken off: what is committed then would be left for others to find.
        """
        commit_ts = self._commit_primary(check)
        self._begun.clear()
        # Whoever meets a lock that stays finds out that it is committed.
        with contextlib.suppress(ClusterError):
            self._on_all(lambda chunk: self._commit(chunk, commit_ts), self._chunks)
        return commit_ts

    def roll_back(self) -> None:
        """Take away all locks, unless the transaction is committed, or may be."""
        begun, self._begun = self._begun, []
        # Those that cannot be taken away are nobody's once their time is over.
        with contextlib.suppress(ClusterError):
            self._on_all(self._roll_back, begun)

    def _prewrite(self, chunk: Sequence[Change]) -> None:
        self._begun.append(chunk)
        resolver = LockResolver(self._stores)
        deadline = self._stores.pd.deadline(_OTHERS_SECONDS)

        def make(changes: Sequence[Change]) -> kvrpcpb_pb2.PrewriteRequest:
            seconds = time.monotonic() - self._born + _LOCK_SECONDS + self._count / _KEYS_A_SECOND
            return kvrpcpb_pb2.PrewriteRequest(
                mutations=map(_mutation, changes),
                primary_lock=self._primary,
                start_version=self._start_ts,
                lock_ttl=self._born_ms + int(seconds * 1000),
                txn_size=self._count,
                # Readers may push it ahead of them, and need not wait.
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
                    stays = [resolver.end(error.locked) for error in answer.errors]
                    for lock in filter(None, stays):
                        deadline.wait(RetryCause.BUSY, str(lock))
            left = refused

    def _commit_primary(self, check: Callable[[int], None]) -> int:
        while True:
            commit_ts = self._stores.pd.tso()
            check(commit_ts)
            request = kvrpcpb_pb2.CommitRequest(
                start_version=self._start_ts, keys=[self._primary], commit_version=commit_ts
            )
            begun, self._begun = self._begun, []  # from here on, it may be committed
            try:
                answer, _region = self._stores.call(
                    self._primary, lambda store: store.tikv.KvCommit, request
                )
            except ClusterError as e:
                raise ClusterError(
                    f"{e}; so it is not known whether the keys are written"
                ) from None
            if not answer.error.ListFields():
                return commit_ts
            self._begun = begun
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
        """Do a step for all chunks, several at a time; none is under way when this returns."""
        if not chunks:
            return
        with self._stores.pd.threads(self._jobs, "transaction") as threads:
            for _done in threads.map(work, chunks):
                pass


def _chunks(changes: Iterable[Change]) -> Iterator[Sequence[Change]]:
    """What goes in a request each, as long as it is all of one region."""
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
    """Raise ClusterError for what is no lock, which may go."""
    if error.HasField("conflict") and error.conflict.start_ts == error.conflict.conflict_ts:
        raise ClusterError(_ROLLED_BACK)
    if error.HasField("conflict"):
        key, ts = error.conflict.key.hex().upper(), error.conflict.conflict_commit_ts
        raise ClusterError(f"key {key} was written to by others meanwhile, at {ts}: {_AGAIN}")
    if not error.HasField("locked"):
        check_answer(error)
        raise ClusterError("the cluster refuses to write, and does not say why")
