"""Inject faults into a fake store's RPCs, and turn exceptions into error responses."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, NoReturn

import grpc

from bkctl.codec.proto import errorpb_pb2
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.regions import Region
from tests.support.fake_cluster.state import Refused, State, Store

_EARLY = frozenset({Fault.SPLIT, Fault.MERGE, Fault.MOVE_LEADER, Fault.MOVE_PEER})
# TiKV sends an answer of any size, so bkctl must never ask for one that is this large.
_HARMFUL_BYTES = 32 << 20
LATE = frozenset({Fault.LATE_SPLIT, Fault.LATE_MOVE})


class Failed(Exception):
    """An RPC failure that is reported as a gRPC status, as by TiKV's import service."""

    def __init__(self, message: str, code: grpc.StatusCode = grpc.StatusCode.UNKNOWN) -> None:
        super().__init__(message)
        self.code = code


class Calls:
    """Runs a store's RPC handlers under the cluster's lock."""

    def __init__(self, state: State, store: Store) -> None:
        self.state = state
        self.store = store

    def answer[Response](
        self,
        method: str,
        region_id: int,
        context: grpc.ServicerContext,
        work: Callable[[frozenset[Fault]], Response],
        refuse: Callable[[errorpb_pb2.Error], Response],
    ) -> Response:
        """Call `work` with the injected faults, and return its response.

        If it raises Refused, return the response that `refuse` builds from the Region error.
        """
        with self.state.lock:
            drawn = self.state.faults.draw(method, self.store.id)
        if Fault.SLOW in drawn:
            time.sleep(self.state.faults.delay)
        if Fault.CUT in drawn:
            _cut(context)
        try:
            response = self._work(region_id, drawn, work, refuse)
        except Failed as failed:
            context.abort(failed.code, str(failed))
        if Fault.LOST_ANSWER in drawn:
            _cut(context)
        return response

    def _work[Response](
        self,
        region_id: int,
        drawn: frozenset[Fault],
        work: Callable[[frozenset[Fault]], Response],
        refuse: Callable[[errorpb_pb2.Error], Response],
    ) -> Response:
        try:
            with self.state.lock:
                region = self.state.regions.find(region_id)
                if region and drawn & _EARLY:
                    self.state.change(region, drawn & _EARLY)
                _refuse_if(drawn, region, self.store)
                response = work(drawn)
                size = response.ByteSize()
                self.state.largest_answer = max(self.state.largest_answer, size)
                if size > _HARMFUL_BYTES:
                    name = type(response).__name__
                    self.state.findings.append(f"a {name} takes {size:,} bytes of TiKV's memory")
                return response
        except Refused as refused:
            return refuse(refused.error)


def _refuse_if(drawn: frozenset[Fault], region: Region | None, store: Store) -> None:
    region_id = region.id if region else 0
    if Fault.NO_LEADER in drawn:
        raise Refused("not leader", not_leader=errorpb_pb2.NotLeader(region_id=region_id))
    if Fault.BUSY in drawn:
        busy = errorpb_pb2.ServerIsBusy(reason="scheduler is busy")
        raise Refused("server is busy", server_is_busy=busy)
    if Fault.TOO_MANY_FILES in drawn:
        busy = errorpb_pb2.ServerIsBusy(reason="too many sst files are ingesting")
        raise Refused(busy.reason, server_is_busy=busy)
    if Fault.FULL in drawn:
        full = errorpb_pb2.DiskFull(store_id=[store.id], reason="disk full")
        raise Refused("disk full", disk_full=full)


def _cut(context: Any) -> NoReturn:
    context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")
    raise AssertionError
