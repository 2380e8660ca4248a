"""The fake Tikv service. It handles reads, and delegates writes to `writing` and `ending`."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

import grpc

from bkctl.codec.proto import coprocessor_pb2, errorpb_pb2, kvrpcpb_pb2
from bkctl.codec.proto.tikvpb_pb2_grpc import TikvServicer
from tests.support.fake_cluster.api import problem_with
from tests.support.fake_cluster.calls import Calls
from tests.support.fake_cluster.ending import EndingCalls
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.reading import (
    BrokenRecords,
    Read,
    Row,
    checksum,
    lock_page,
    raw_rows,
    rows,
)
from tests.support.fake_cluster.regions import Region
from tests.support.fake_cluster.state import State, Store
from tests.support.fake_cluster.writing import WritingCalls


class TikvService(TikvServicer):
    """A store's Tikv service. RawKV scans stop at the Region's end; others must not exceed it."""

    def __init__(self, state: State, store: Store) -> None:
        self._state = state
        self._store = store
        self._calls = Calls(state, store)
        self._endings = EndingCalls(state, store)
        self._writes = WritingCalls(state, store)

    def KvCheckTxnStatus(
        self, request: kvrpcpb_pb2.CheckTxnStatusRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.CheckTxnStatusResponse:
        return self._endings.check_status(request, context)

    def KvTxnHeartBeat(
        self, request: kvrpcpb_pb2.TxnHeartBeatRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.TxnHeartBeatResponse:
        return self._endings.heartbeat(request, context)

    def KvCheckSecondaryLocks(
        self, request: kvrpcpb_pb2.CheckSecondaryLocksRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.CheckSecondaryLocksResponse:
        return self._endings.check_secondaries(request, context)

    def KvResolveLock(
        self, request: kvrpcpb_pb2.ResolveLockRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.ResolveLockResponse:
        return self._endings.resolve(request, context)

    def KvPrewrite(
        self, request: kvrpcpb_pb2.PrewriteRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.PrewriteResponse:
        return self._writes.prewrite(request, context)

    def KvCommit(
        self, request: kvrpcpb_pb2.CommitRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.CommitResponse:
        return self._endings.commit(request, context)

    def KvBatchRollback(
        self, request: kvrpcpb_pb2.BatchRollbackRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.BatchRollbackResponse:
        return self._endings.roll_back(request, context)

    def RawBatchPut(
        self, request: kvrpcpb_pb2.RawBatchPutRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.RawBatchPutResponse:
        return self._writes.put_raw(request, context)

    def RawBatchDelete(
        self, request: kvrpcpb_pb2.RawBatchDeleteRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.RawBatchDeleteResponse:
        return self._writes.delete_raw(request, context)

    def KVPessimisticRollback(
        self, request: kvrpcpb_pb2.PessimisticRollbackRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.PessimisticRollbackResponse:
        return self._endings.roll_back_pessimistic(request, context)

    def KvGet(
        self, request: kvrpcpb_pb2.GetRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.GetResponse:
        def work(_drawn: frozenset[Fault]) -> kvrpcpb_pb2.GetResponse:
            ours, asked = self._state.api_version, request.context.api_version
            if problem := problem_with(ours, asked, "get", request.key, is_raw=False):
                return kvrpcpb_pb2.GetResponse(error=_error(problem))
            self._state.region_for(self._store, request.context)
            key = self._state.bound(request.key)
            found = next(rows(self._store.data, key, key + b"\0", Read(request.version)), None)
            if found is None:
                return kvrpcpb_pb2.GetResponse(not_found=True)
            pair = _pair(found, is_key_only=False)
            return kvrpcpb_pb2.GetResponse(
                value=pair.value, error=pair.error if pair.HasField("error") else None
            )

        def refuse(error: errorpb_pb2.Error) -> kvrpcpb_pb2.GetResponse:
            return kvrpcpb_pb2.GetResponse(region_error=error)

        return self._calls.answer("KvGet", request.context.region_id, context, work, refuse)

    def KvScan(
        self, request: kvrpcpb_pb2.ScanRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.ScanResponse:
        def work(_drawn: frozenset[Fault]) -> kvrpcpb_pb2.ScanResponse:
            if problem := self._misfit(request, "scan"):
                return kvrpcpb_pb2.ScanResponse(pairs=[_failed(problem)], error=_error(problem))
            region = self._state.region_for(self._store, request.context)
            asked = (self._state.bound(request.start_key), self._bound(request.end_key))
            if problem := _beyond(region, *asked):
                return kvrpcpb_pb2.ScanResponse(pairs=[_failed(problem)], error=_error(problem))
            start, end = self._range(region, request.start_key, request.end_key)
            read = Read(
                request.version,
                frozenset(request.context.resolved_locks),
                frozenset(request.context.committed_locks),
            )
            found = islice(rows(self._state.current_data(region), start, end, read), request.limit)
            try:
                pairs = [_pair(row, request.key_only) for row in found]
            except BrokenRecords as broken:
                self._state.findings.append(f"store {self._store.id} panics: {broken}")
                raise
            return kvrpcpb_pb2.ScanResponse(pairs=pairs)

        def refuse(error: errorpb_pb2.Error) -> kvrpcpb_pb2.ScanResponse:
            return kvrpcpb_pb2.ScanResponse(region_error=error)

        return self._calls.answer("KvScan", request.context.region_id, context, work, refuse)

    def KvBatchGet(
        self, request: kvrpcpb_pb2.BatchGetRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.BatchGetResponse:
        """Answer with a pair for each key that has a value, is locked, or is in another Region."""

        def work(_drawn: frozenset[Fault]) -> kvrpcpb_pb2.BatchGetResponse:
            versions, pairs = (self._state.api_version, request.context.api_version), []
            for key in request.keys:
                if problem := problem_with(*versions, "batch_get", key, key + b"\0", is_raw=False):
                    failed = _failed(problem)
                    return kvrpcpb_pb2.BatchGetResponse(pairs=[failed], error=failed.error)
            region = self._state.region_for(self._store, request.context)
            read = Read(request.version, frozenset(request.context.resolved_locks))
            for key in request.keys:
                start, end = self._state.bound(key), self._state.bound(key + b"\0")
                if _beyond(region, start, end):
                    pairs.append(_failed(f"key {key.hex()} is not in region {region.id}"))
                else:
                    found = rows(self._state.current_data(region), start, end, read)
                    pairs += (_pair(row, False) for row in found)
            return kvrpcpb_pb2.BatchGetResponse(pairs=pairs)

        def refuse(error: errorpb_pb2.Error) -> kvrpcpb_pb2.BatchGetResponse:
            return kvrpcpb_pb2.BatchGetResponse(region_error=error)

        return self._calls.answer("KvBatchGet", request.context.region_id, context, work, refuse)

    def Coprocessor(
        self, request: coprocessor_pb2.Request, context: grpc.ServicerContext
    ) -> coprocessor_pb2.Response:
        """Answer a checksum request. As in TiKV, an empty end key makes a range empty."""

        def work(_drawn: frozenset[Fault]) -> coprocessor_pb2.Response:
            assert request.tp == 105
            region = self._state.region_for(self._store, request.context)
            self._state.checksum_requests.append(request)
            read, found = Read(request.start_ts, frozenset(request.context.resolved_locks)), []
            for keys in request.ranges:
                start, end = self._state.bound(keys.start), self._state.bound(keys.end)
                if problem := _beyond(region, start, end):
                    return coprocessor_pb2.Response(other_error=problem)
                try:
                    found += rows(self._state.current_data(region), start, end, read)
                except BrokenRecords as broken:
                    self._state.findings.append(f"store {self._store.id} panics: {broken}")
                    raise
            if locked := next((row for row in found if row.lock), None):
                return coprocessor_pb2.Response(locked=locked.lock.info(locked.raw_key))
            total, kvs, size = checksum((row.raw_key, row.value) for row in found)
            sums = coprocessor_pb2.ChecksumResponse(checksum=total, total_kvs=kvs, total_bytes=size)
            return coprocessor_pb2.Response(data=sums.SerializeToString())

        def refuse(error: errorpb_pb2.Error) -> coprocessor_pb2.Response:
            return coprocessor_pb2.Response(region_error=error)

        return self._calls.answer("Coprocessor", request.context.region_id, context, work, refuse)

    def KvScanLock(
        self, request: kvrpcpb_pb2.ScanLockRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.ScanLockResponse:
        def work(_drawn: frozenset[Fault]) -> kvrpcpb_pb2.ScanLockResponse:
            region = self._state.region_for(self._store, request.context)
            start, end = self._range(region, request.start_key, request.end_key)
            found = lock_page(self._store.data, start, end, request)
            return kvrpcpb_pb2.ScanLockResponse(locks=found)

        def refuse(error: errorpb_pb2.Error) -> kvrpcpb_pb2.ScanLockResponse:
            return kvrpcpb_pb2.ScanLockResponse(region_error=error)

        return self._calls.answer("KvScanLock", request.context.region_id, context, work, refuse)

    def RawScan(
        self, request: kvrpcpb_pb2.RawScanRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.RawScanResponse:
        def work(_drawn: frozenset[Fault]) -> kvrpcpb_pb2.RawScanResponse:
            if problem := self._misfit(request, "raw_scan", is_raw=True):
                return kvrpcpb_pb2.RawScanResponse(kvs=[_failed(problem)])
            region = self._state.region_for(self._store, request.context)
            if request.reverse:
                self._state.check_key(request.start_key, region, is_end=True)
                found = self._raw(region, request.end_key, request.start_key, request.cf)
                found = reversed(list(found))
            else:
                found = self._raw(region, request.start_key, request.end_key, request.cf)
            pairs = [
                kvrpcpb_pb2.KvPair(key=key, value=b"" if request.key_only else value)
                for key, value in islice(found, request.limit)
            ]
            return kvrpcpb_pb2.RawScanResponse(kvs=pairs)

        def refuse(error: errorpb_pb2.Error) -> kvrpcpb_pb2.RawScanResponse:
            return kvrpcpb_pb2.RawScanResponse(region_error=error)

        return self._calls.answer("RawScan", request.context.region_id, context, work, refuse)

    def RawChecksum(
        self, request: kvrpcpb_pb2.RawChecksumRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.RawChecksumResponse:
        if self._state.is_before(5, 2, 0):
            context.abort(grpc.StatusCode.UNIMPLEMENTED, "")

        def work(_drawn: frozenset[Fault]) -> kvrpcpb_pb2.RawChecksumResponse:
            ours, asked = self._state.api_version, request.context.api_version
            for keys in request.ranges:
                ends = keys.start_key, keys.end_key
                if problem := problem_with(ours, asked, "raw_checksum", *ends, is_raw=True):
                    return kvrpcpb_pb2.RawChecksumResponse(error=problem)
            region = self._state.region_for(self._store, request.context)
            total, count, size = checksum(
                pair
                for keys in request.ranges
                for pair in self._raw(region, keys.start_key, keys.end_key, "")
            )
            return kvrpcpb_pb2.RawChecksumResponse(
                checksum=total, total_kvs=count, total_bytes=size
            )

        def refuse(error: errorpb_pb2.Error) -> kvrpcpb_pb2.RawChecksumResponse:
            return kvrpcpb_pb2.RawChecksumResponse(region_error=error)

        return self._calls.answer("RawChecksum", request.context.region_id, context, work, refuse)

    def SplitRegion(
        self, request: kvrpcpb_pb2.SplitRegionRequest, context: grpc.ServicerContext
    ) -> kvrpcpb_pb2.SplitRegionResponse:
        def work(_drawn: frozenset[Fault]) -> kvrpcpb_pb2.SplitRegionResponse:
            region = self._state.region_for(self._store, request.context)
            parts = []
            for raw_key in sorted(request.split_keys):
                key = raw_key if request.is_raw_kv else self._state.bound(raw_key)
                self._state.check_key(key, region)
                if key > region.start:
                    parts.append(self._state.split(region, key))
                    region = self._state.regions.at(key)
            messages = [part.message() for part in (*parts, region)]
            return kvrpcpb_pb2.SplitRegionResponse(regions=messages)

        def refuse(error: errorpb_pb2.Error) -> kvrpcpb_pb2.SplitRegionResponse:
            return kvrpcpb_pb2.SplitRegionResponse(region_error=error)

        return self._calls.answer("SplitRegion", request.context.region_id, context, work, refuse)

    def _range(
        self, region: Region, start_key: bytes, end_key: bytes, is_plain: bool = False
    ) -> tuple[bytes, bytes]:
        """Return the encoded bounds of a read; an empty start is the start of the key space."""
        start = start_key if is_plain or not start_key else self._state.bound(start_key)
        self._state.check_key(start, region, is_end=True)
        end = end_key if is_plain or not end_key else self._state.bound(end_key)
        return start, min((edge for edge in (end, region.end) if edge), default=b"")

    def _misfit(
        self,
        request: kvrpcpb_pb2.ScanRequest | kvrpcpb_pb2.RawScanRequest,
        command: str,
        *,
        is_raw: bool = False,
    ) -> str | None:
        """Return TiKV's error if a scan does not match the store's API version, or None."""
        ours, asked = self._state.api_version, request.context.api_version
        keys = request.start_key, request.end_key
        return problem_with(ours, asked, command, *keys, is_raw=is_raw)

    def _bound(self, end_key: bytes) -> bytes:
        return self._state.bound(end_key) if end_key else b""

    def _raw(
        self, region: Region, start_key: bytes, end_key: bytes, family: str
    ) -> Iterator[tuple[bytes, bytes]]:
        # Before API V2, a RawKV request reads stored records directly, even transactional ones.
        start, end = self._range(region, start_key, end_key, self._state.api_version < 2)
        return raw_rows(self._store.data, family or "default", start, end, self._state.api_version)


def _beyond(region: Region, start: bytes, end: bytes) -> str | None:
    """Return TiKV's error if a transactional scan exceeds its Region, or None."""
    if start >= region.start and not (region.end and end > region.end):
        return None
    asked, own = f"{start.hex()}..{end.hex()}", f"{region.start.hex()}..{region.end.hex()}"
    return f"Error(Txn(Error(InvalidReqRange {{ {asked}, bounds: {own} }})))"


def _error(problem: str) -> kvrpcpb_pb2.KeyError:
    return kvrpcpb_pb2.KeyError(abort=problem)


def _failed(problem: str) -> kvrpcpb_pb2.KvPair:
    return kvrpcpb_pb2.KvPair(error=_error(problem))


def _pair(row: Row, is_key_only: bool) -> kvrpcpb_pb2.KvPair:
    if row.lock is not None:
        error = kvrpcpb_pb2.KeyError(locked=row.lock.info(row.raw_key))
        return kvrpcpb_pb2.KvPair(error=error)
    return kvrpcpb_pb2.KvPair(key=row.raw_key, value=b"" if is_key_only else row.value)
