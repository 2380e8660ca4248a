"""A fake Backup service, which reports the totals of an incremental backup to noop storage."""

from __future__ import annotations

from collections.abc import Iterator

import grpc

from bkctl.codec.proto import backup_pb2, backup_service_pb2, errorpb_pb2, kvrpcpb_pb2
from bkctl.codec.proto.backup_service_pb2 import BackupRequest, BackupResponse
from bkctl.codec.proto.backup_service_pb2_grpc import BackupServicer
from tests.support.fake_cluster.calls import Calls
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.reading import Read, checksum, rows
from tests.support.fake_cluster.records import decode_key, encode_key, parse_write, split_version
from tests.support.fake_cluster.regions import Region
from tests.support.fake_cluster.state import State, Store


class BackupService(BackupServicer):
    """A store's Backup service. It skips Regions that it does not lead; errors name no range."""

    def __init__(self, state: State, store: Store) -> None:
        self._state, self._store, self._calls = state, store, Calls(state, store)

    def backup(
        self, request: BackupRequest, context: grpc.ServicerContext
    ) -> Iterator[BackupResponse]:
        for keys in request.sub_ranges:
            if keys.start_key >= keys.end_key or not request.storage_backend.HasField("noop"):
                self._state.findings.append(f"store {self._store.id} panics at a backup of {keys}")
            start, end = encode_key(keys.start_key), encode_key(keys.end_key)
            with self._state.lock:
                regions = self._state.regions.scan(start, end, len(self._state.regions))
            for region in regions:
                if region.leader.store_id == self._store.id:
                    bounds = max(start, region.start), min(end, region.end or end)
                    yield self._back_up(request, region, *bounds, context)

    def _back_up(
        self,
        request: BackupRequest,
        region: Region,
        start: bytes,
        end: bytes,
        context: grpc.ServicerContext,
    ) -> BackupResponse:
        def work(_drawn: frozenset[Fault]) -> BackupResponse:
            ours = kvrpcpb_pb2.Context(
                region_id=region.id,
                region_epoch=region.message().region_epoch,
                peer=region.leader.message(),
            )
            self._state.region_for(self._store, ours)
            values = {}
            for row in rows(self._store.data, start, end, Read(request.end_version)):
                values[row.raw_key] = row.value
                if row.lock is not None:
                    locked = kvrpcpb_pb2.KeyError(locked=row.lock.info(row.raw_key))
                    return BackupResponse(error=backup_service_pb2.Error(kv_error=locked))
            newest: dict[bytes, str] = {}
            for key, record in self._store.data.scan("write", b"z" + start, b"z" + end):
                raw_key, commit_ts = split_version(key)
                is_new = request.start_version < commit_ts <= request.end_version
                if is_new and (kind := parse_write(record).kind) in "PD":
                    newest.setdefault(raw_key, kind)
            # A delete counts as an empty value, and a put that a GC fence hides does not count.
            changed = [e for e, kind in newest.items() if kind == "D" or e in values]
            crc, kvs, size = checksum((key, values.get(key, b"")) for key in changed)
            totals = backup_pb2.File(crc64xor=crc, total_kvs=kvs, total_bytes=size)
            return BackupResponse(
                start_key=decode_key(start)[0],
                end_key=decode_key(end)[0],
                files=[totals] if changed else [],
            )

        def refuse(error: errorpb_pb2.Error) -> BackupResponse:
            return BackupResponse(error=backup_service_pb2.Error(region_error=error))

        return self._calls.answer("backup", region.id, context, work, refuse)
