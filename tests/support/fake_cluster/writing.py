"""The fake Tikv service's prewrites and RawKV writes.

Source: TiKV's `txn/actions/prewrite.rs` for optimistic transactions, and `raw_batch_put` in
`storage/mod.rs`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Protocol

import grpc

from bkctl.codec.proto import errorpb_pb2, kvrpcpb_pb2
from bkctl.codec.proto.kvrpcpb_pb2 import (
    Mutation,
    Op,
    PrewriteRequest,
    PrewriteResponse,
    RawBatchDeleteRequest,
    RawBatchDeleteResponse,
    RawBatchPutRequest,
    RawBatchPutResponse,
)
from tests.support.fake_cluster.api import V1, V1TTL, V2, problem_with
from tests.support.fake_cluster.calls import Calls
from tests.support.fake_cluster.data import Change
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import (
    MAX_TS,
    Lock,
    Write,
    encode_key,
    parse_write,
    split_version,
    versioned,
)
from tests.support.fake_cluster.regions import Region
from tests.support.fake_cluster.state import Refused, State, Store
from tests.support.fake_cluster.transactions import Denied, Ending

_SHORT = 255
# TiKV's default `max-key-size` and `raft-entry-max-size`.
_MOST_KEY_BYTES, _MOST_ENTRY_BYTES = 8 << 10, 8 << 20


class _RawRequest(Protocol):
    context: kvrpcpb_pb2.Context
    cf: str


class WritingCalls:
    """A store's handlers for prewrites and RawKV writes."""

    def __init__(self, state: State, store: Store) -> None:
        self._state = state
        self._store = store
        self._calls = Calls(state, store)

    def prewrite(self, request: PrewriteRequest, context: grpc.ServicerContext) -> PrewriteResponse:
        """Handle KvPrewrite, which locks or commits all keys of a request, or none."""

        def work(_drawn: frozenset[Fault]) -> PrewriteResponse:
            keys = [mutation.key for mutation in request.mutations]
            if problem := self._misfit(request.context, "prewrite", keys, is_raw=False):
                return PrewriteResponse(errors=[kvrpcpb_pb2.KeyError(abort=problem)])
            region = self._state.region_for(self._store, request.context)
            ending = Ending(self._store.data, request.start_version)
            errors = []
            for mutation in request.mutations:
                self._state.check_key(self._state.bound(mutation.key), region)
                try:
                    _lock(ending, request, mutation)
                except Denied as denied:
                    if not denied.error.HasField("locked"):
                        return PrewriteResponse(errors=[denied.error])
                    errors.append(denied.error)
            if not errors and request.try_one_pc:
                assert request.mutations, "TiKV panics at an empty one-phase transaction"
                commit_ts = self._state.now()
                self._propose(region, [*_committed(request, commit_ts)])
                return PrewriteResponse(one_pc_commit_ts=commit_ts)
            if not errors:
                self._propose(region, ending.changes)
            return PrewriteResponse(errors=errors)

        def refuse(error: errorpb_pb2.Error) -> PrewriteResponse:
            return PrewriteResponse(region_error=error)

        return self._calls.answer("KvPrewrite", request.context.region_id, context, work, refuse)

    def put_raw(
        self, request: RawBatchPutRequest, context: grpc.ServicerContext
    ) -> RawBatchPutResponse:
        """Handle RawBatchPut."""
        ttls = list(request.ttls) or [0] * len(request.pairs)
        if self._state.api_version == V1 and any(ttls):
            return RawBatchPutResponse(error="TtlNotEnabled")
        if len(ttls) != len(request.pairs):
            return RawBatchPutResponse(error="TtlLenNotEqualsToPairs")
        now = int(time.time())
        pairs = [
            (pair.key, pair.value, now + ttl if ttl else 0)
            for pair, ttl in zip(request.pairs, ttls, strict=True)
        ]
        return self._write_raw("RawBatchPut", request, context, pairs, RawBatchPutResponse)

    def delete_raw(
        self, request: RawBatchDeleteRequest, context: grpc.ServicerContext
    ) -> RawBatchDeleteResponse:
        """Handle RawBatchDelete."""
        pairs = [(key, None, 0) for key in request.keys]
        return self._write_raw("RawBatchDelete", request, context, pairs, RawBatchDeleteResponse)

    def _write_raw[Response](
        self,
        method: str,
        request: _RawRequest,
        context: grpc.ServicerContext,
        pairs: Iterable[tuple[bytes, bytes | None, int]],
        response: Callable[..., Response],
    ) -> Response:
        def work(_drawn: frozenset[Fault]) -> Response:
            found = [self._record(*pair) for pair in pairs]
            keys = [key for key, _, _ in pairs]
            if problem := self._misfit(request.context, method, keys, is_raw=True):
                return response(error=problem)
            region = self._state.region_for(self._store, request.context)
            for key in keys:
                in_region = encode_key(key) if self._state.api_version == V2 else key
                self._state.check_key(in_region, region)
            family = request.cf or "default"
            self._propose(region, [Change(family, key, value) for key, value in found])
            return response()

        def refuse(error: errorpb_pb2.Error) -> Response:
            return response(region_error=error)

        return self._calls.answer(method, request.context.region_id, context, work, refuse)

    def _propose(self, region: Region, changes: list[Change]) -> None:
        size = sum(len(each.key) + len(each.value or b"") for each in changes)
        if size > _MOST_ENTRY_BYTES:
            error = errorpb_pb2.RaftEntryTooLarge(region_id=region.id, entry_size=size)
            raise Refused("raft entry is too large", raft_entry_too_large=error)
        self._state.write(region, changes)

    def _record(self, key: bytes, value: bytes | None, expiry: int) -> tuple[bytes, bytes | None]:
        """Return the stored key and value of a RawKV write; only API V2 stores deletes."""
        if self._state.api_version == V2:
            if value is None:
                return versioned(key, self._state.now()), b"\2"
            ending = expiry.to_bytes(8, "big") + b"\1" if expiry else b"\0"
            return versioned(key, self._state.now()), value + ending
        if value is not None and self._state.api_version == V1TTL:
            value += expiry.to_bytes(8, "big")
        return b"z" + key, value

    def _misfit(
        self, context: kvrpcpb_pb2.Context, command: str, keys: list[bytes], *, is_raw: bool
    ) -> str | None:
        size = max((len(key if is_raw else encode_key(key)) for key in keys), default=0)
        if size > _MOST_KEY_BYTES:
            return f"Error(KeyTooLarge {{ size: {size}, limit: {_MOST_KEY_BYTES} }})"
        ours, asked = self._state.api_version, context.api_version
        found = (problem_with(ours, asked, command, key, is_raw=is_raw) for key in keys)
        return next(filter(None, found), None)


def _lock(ending: Ending, request: PrewriteRequest, mutation: Mutation) -> None:
    """Prewrite one mutation; raise Denied for another transaction's lock or a write conflict."""
    raw_key, start_ts = mutation.key, request.start_version
    held = ending.lock_on(raw_key)
    if held is not None and held.start_ts != start_ts:
        raise Denied(kvrpcpb_pb2.KeyError(locked=held.info(raw_key)))
    if held is not None:
        return
    bounds = versioned(raw_key, MAX_TS), versioned(raw_key, 0) + b"\0"
    if (newest := next(ending.data.scan("write", *bounds), None)) is not None:
        write, commit_ts = parse_write(newest[1]), split_version(newest[0])[1]
        is_rolled_back = commit_ts == start_ts and (write.kind == "R" or write.has_rollback)
        if commit_ts > start_ts or is_rolled_back:
            conflict = kvrpcpb_pb2.WriteConflict(
                start_ts=start_ts,
                conflict_ts=write.start_ts,
                conflict_commit_ts=commit_ts,
                key=raw_key,
                primary=request.primary_lock,
            )
            raise Denied(kvrpcpb_pb2.KeyError(conflict=conflict, retryable="WriteConflict"))
    if newest is not None and mutation.op == Op.Insert:
        kinds = (parse_write(record).kind for _, record in ending.data.scan("write", *bounds))
        if next((each for each in kinds if each in "PD"), "") == "P":
            raise Denied(kvrpcpb_pb2.KeyError(already_exist=kvrpcpb_pb2.AlreadyExist(key=raw_key)))
    is_put = mutation.op != Op.Del
    is_short = is_put and len(mutation.value) <= _SHORT
    lock = Lock(
        "P" if is_put else "D",
        request.primary_lock,
        start_ts,
        request.lock_ttl,
        mutation.value if is_short else None,
        txn_size=request.txn_size,
        min_commit_ts=request.min_commit_ts,
    )
    ending.changes.append(Change("lock", b"z" + encode_key(raw_key), lock.to_bytes()))
    if is_put and not is_short:
        ending.changes.append(Change("default", versioned(raw_key, start_ts), mutation.value))


def _committed(request: PrewriteRequest, commit_ts: int) -> Iterable[Change]:
    """Yield the records of a one-phase commit."""
    for each in request.mutations:
        is_put, start_ts = each.op != Op.Del, request.start_version
        is_short = is_put and len(each.value) <= _SHORT
        record = Write("P" if is_put else "D", start_ts, each.value if is_short else None)
        yield Change("write", versioned(each.key, commit_ts), record.to_bytes())
        if is_put and not is_short:
            yield Change("default", versioned(each.key, start_ts), each.value)
