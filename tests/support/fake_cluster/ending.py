"""The fake Tikv service's RPCs that commit, roll back and resolve transactions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

import grpc

from bkctl.codec.proto import errorpb_pb2, kvrpcpb_pb2
from bkctl.codec.proto.kvrpcpb_pb2 import (
    BatchRollbackRequest,
    BatchRollbackResponse,
    CheckSecondaryLocksRequest,
    CheckSecondaryLocksResponse,
    CheckTxnStatusRequest,
    CheckTxnStatusResponse,
    CommitRequest,
    CommitResponse,
    Context,
    PessimisticRollbackRequest,
    PessimisticRollbackResponse,
    ResolveLockRequest,
    ResolveLockResponse,
    TxnHeartBeatRequest,
    TxnHeartBeatResponse,
    TxnInfo,
    TxnNotFound,
)
from tests.support.fake_cluster.calls import Calls
from tests.support.fake_cluster.data import Change
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.reading import locks_in
from tests.support.fake_cluster.records import encode_key
from tests.support.fake_cluster.regions import Region
from tests.support.fake_cluster.state import State, Store
from tests.support.fake_cluster.transactions import Denied, Ending, check_secondaries, check_status


class EndingCalls:
    """A store's handlers that end transactions. They read the leader, and write all replicas."""

    def __init__(self, state: State, store: Store) -> None:
        self._state = state
        self._store = store
        self._calls = Calls(state, store)

    def check_status(
        self, request: CheckTxnStatusRequest, context: grpc.ServicerContext
    ) -> CheckTxnStatusResponse:
        """Handle KvCheckTxnStatus."""
        if self._state.is_before(6, 5, 3):
            request.ClearField("verify_is_primary")

        def work(region: Region) -> CheckTxnStatusResponse:
            self._check_keys(region, [request.primary_key])
            ending = Ending(self._store.data, request.lock_ts)
            try:
                unlocks_stale = not self._state.is_before(7, 5, 0)
                response = check_status(ending, request, unlocks_stale=unlocks_stale)
            except Denied as denied:
                return CheckTxnStatusResponse(error=denied.error)
            if self._state.is_before(5, 0, 0):
                response.ClearField("lock_info")
            self._state.write(region, ending.changes)
            return response

        return self._answer(
            "KvCheckTxnStatus", request.context, context, work, CheckTxnStatusResponse
        )

    def heartbeat(
        self, request: TxnHeartBeatRequest, context: grpc.ServicerContext
    ) -> TxnHeartBeatResponse:
        """Handle KvTxnHeartBeat: raise the TTL of the transaction's primary lock."""

        def work(region: Region) -> TxnHeartBeatResponse:
            primary, start_ts = request.primary_lock, request.start_version
            self._check_keys(region, [primary])
            lock = Ending(self._store.data, start_ts).lock_on(primary)
            if lock is None or lock.start_ts != start_ts:
                missing = TxnNotFound(start_ts=start_ts, primary_key=primary)
                return TxnHeartBeatResponse(error=kvrpcpb_pb2.KeyError(txn_not_found=missing))
            lock = replace(lock, ttl=max(lock.ttl, request.advise_lock_ttl))
            self._state.write(region, [Change("lock", b"z" + encode_key(primary), lock.to_bytes())])
            return TxnHeartBeatResponse(lock_ttl=lock.ttl)

        return self._answer("KvTxnHeartBeat", request.context, context, work, TxnHeartBeatResponse)

    def check_secondaries(
        self, request: CheckSecondaryLocksRequest, context: grpc.ServicerContext
    ) -> CheckSecondaryLocksResponse:
        """Handle KvCheckSecondaryLocks."""

        def work(region: Region) -> CheckSecondaryLocksResponse:
            self._check_keys(region, request.keys)
            ending = Ending(self._store.data, request.start_version)
            response = check_secondaries(ending, list(request.keys))
            self._state.write(region, ending.changes)
            return response

        return self._answer(
            "KvCheckSecondaryLocks", request.context, context, work, CheckSecondaryLocksResponse
        )

    def resolve(
        self, request: ResolveLockRequest, context: grpc.ServicerContext
    ) -> ResolveLockResponse:
        """Handle KvResolveLock for the listed keys, or for the entire Region if there are none."""

        def work(region: Region) -> ResolveLockResponse:
            self._check_keys(region, request.keys)
            ends = list(request.txn_infos)
            if not ends:
                ends = [TxnInfo(txn=request.start_version, status=request.commit_version)]
            changes = []
            try:
                for end in ends:
                    ending = Ending(self._store.data, end.txn)
                    for raw_key in request.keys or self._held(region, end.txn):
                        if end.status:
                            ending.commit(raw_key, end.status)
                        else:
                            ending.clean_up(raw_key)
                    changes += ending.changes
            except Denied as denied:
                return ResolveLockResponse(error=denied.error)
            self._state.write(region, changes)
            return ResolveLockResponse()

        return self._answer("KvResolveLock", request.context, context, work, ResolveLockResponse)

    def roll_back_pessimistic(
        self, request: PessimisticRollbackRequest, context: grpc.ServicerContext
    ) -> PessimisticRollbackResponse:
        """Handle KVPessimisticRollback: remove pessimistic locks up to `for_update_ts`."""

        def work(region: Region) -> PessimisticRollbackResponse:
            self._check_keys(region, request.keys)
            ending = Ending(self._store.data, request.start_version)
            for raw_key in request.keys or self._held(region, request.start_version):
                lock = ending.lock_on(raw_key)
                if lock is None or lock.kind != "S" or lock.start_ts != request.start_version:
                    continue
                if lock.for_update_ts <= request.for_update_ts:
                    ending.unlock(raw_key)
            self._state.write(region, ending.changes)
            return PessimisticRollbackResponse()

        return self._answer(
            "KVPessimisticRollback", request.context, context, work, PessimisticRollbackResponse
        )

    def commit(self, request: CommitRequest, context: grpc.ServicerContext) -> CommitResponse:
        """Handle KvCommit."""

        def end(ending: Ending) -> None:
            for raw_key in request.keys:
                ending.commit(raw_key, request.commit_version)

        return self._end("KvCommit", request, context, end, CommitResponse)

    def roll_back(
        self, request: BatchRollbackRequest, context: grpc.ServicerContext
    ) -> BatchRollbackResponse:
        """Handle KvBatchRollback."""

        def end(ending: Ending) -> None:
            for raw_key in request.keys:
                ending.clean_up(raw_key)

        return self._end("KvBatchRollback", request, context, end, BatchRollbackResponse)

    def _end[Response](
        self,
        method: str,
        request: CommitRequest | BatchRollbackRequest,
        context: grpc.ServicerContext,
        end: Callable[[Ending], None],
        response: Callable[..., Response],
    ) -> Response:
        """Commit or roll back all keys of a request atomically, by calling `end`."""

        def work(region: Region) -> Response:
            self._check_keys(region, request.keys)
            ending = Ending(self._store.data, request.start_version)
            try:
                end(ending)
            except Denied as denied:
                return response(error=denied.error)
            self._state.write(region, ending.changes)
            return response()

        return self._answer(method, request.context, context, work, response)

    def _answer[Response](
        self,
        method: str,
        asked: Context,
        context: grpc.ServicerContext,
        work: Callable[[Region], Response],
        response: Callable[..., Any],
    ) -> Response:
        def in_region(_drawn: frozenset[Fault]) -> Response:
            return work(self._state.region_for(self._store, asked))

        def refuse(error: errorpb_pb2.Error) -> Response:
            refused: Response = response(region_error=error)
            return refused

        return self._calls.answer(method, asked.region_id, context, in_region, refuse)

    def _check_keys(self, region: Region, keys: Iterable[bytes]) -> None:
        for raw_key in keys:
            self._state.check_key(self._state.bound(raw_key), region)

    def _held(self, region: Region, start_ts: int) -> list[bytes]:
        """Return the keys in a Region that a transaction has locked."""
        found = locks_in(self._store.data, region.start, region.end)
        return [raw_key for raw_key, lock in found if lock.start_ts == start_ts]
