"""A fake ImportSST service, which receives files, checks them as TiKV does, and ingests them.

Invalid requests get TiKV's error messages. Requests that TiKV would accept, but that would later
cause a panic or data loss, are recorded in `State.findings`.
"""

from __future__ import annotations

import uuid
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NoReturn

import grpc

from bkctl.codec.proto import errorpb_pb2, import_sstpb_pb2
from bkctl.codec.proto.import_service_pb2 import (
    DownloadError,
    DownloadRequest,
    DownloadResponse,
    IngestResponse,
    MultiIngestRequest,
    SwitchMode,
    SwitchModeRequest,
    SwitchModeResponse,
    UploadRequest,
    UploadResponse,
)
from bkctl.codec.proto.import_service_pb2_grpc import ImportSSTServicer
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.read.reader import SstReader
from tests.support.fake_cluster.api import V1, V1TTL
from tests.support.fake_cluster.calls import LATE, Calls, Failed
from tests.support.fake_cluster.data import FileFacts
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.regions import Region
from tests.support.fake_cluster.state import Refused, State, Store, Uploaded, epoch_of

_Name = tuple[str, int, int, int, str]


class ImportService(ImportSSTServicer):
    """A store's ImportSST service, which keeps uploaded files in `folder`."""

    def __init__(self, state: State, store: Store, folder: Path) -> None:
        self._state = state
        self._store = store
        self._calls = Calls(state, store)
        self._folder = folder
        folder.mkdir(parents=True, exist_ok=True)

    def SwitchMode(
        self, request: SwitchModeRequest, context: grpc.ServicerContext
    ) -> SwitchModeResponse:
        def work(_drawn: frozenset[Fault]) -> SwitchModeResponse:
            self._store.is_importing = request.mode == SwitchMode.Import
            return SwitchModeResponse()

        return self._calls.answer("SwitchMode", 0, context, work, _fail)

    def Upload(
        self, request_iterator: Iterator[UploadRequest], context: grpc.ServicerContext
    ) -> UploadResponse:
        first = next(request_iterator, None)
        if first is None or not first.HasField("meta"):
            context.abort(grpc.StatusCode.UNKNOWN, "InvalidChunk")
        chunks = []
        for request in request_iterator:
            if not request.data:
                context.abort(grpc.StatusCode.UNKNOWN, "InvalidChunk")
            chunks.append(request.data)
        content = b"".join(chunks)

        def work(_drawn: frozenset[Fault]) -> UploadResponse:
            self._save(first.meta, content)
            return UploadResponse()

        return self._calls.answer("Upload", first.meta.region_id, context, work, _fail)

    def Download(self, request: DownloadRequest, context: grpc.ServicerContext) -> DownloadResponse:
        """Read a local file of which the request selects no key. Other requests get an error."""
        path = Path(request.storage_backend.local.path, request.name)
        if request.storage_backend.HasField("local") and path.is_file():
            with FileReader(path) as file:
                keys = (key[1:] for key, _ in SstReader(file, request.name).entries(None))
                if not any(request.sst.range.start <= key <= request.sst.range.end for key in keys):
                    return DownloadResponse(is_empty=True)
        message = f"Cannot read {request.name}: no such storage"
        return DownloadResponse(error=DownloadError(message=message))

    def MultiIngest(
        self, request: MultiIngestRequest, context: grpc.ServicerContext
    ) -> IngestResponse:
        def work(drawn: frozenset[Fault]) -> IngestResponse:
            self._check_api(request.ssts)
            region = self._state.region_for(self._store, request.context)
            if any(_name(sst) not in self._store.uploads for sst in request.ssts):
                raise Refused(
                    "The file which would be ingested doest not exist.",
                    stale_command=errorpb_pb2.StaleCommand(),
                )
            if drawn & LATE:
                self._state.change(region, drawn & LATE)
            self._apply(region.id, request.ssts)
            return IngestResponse()

        def refuse(error: errorpb_pb2.Error) -> IngestResponse:
            return IngestResponse(error=error)

        region_id = request.context.region_id
        return self._calls.answer("MultiIngest", region_id, context, work, refuse)

    def _save(self, meta: import_sstpb_pb2.SSTMeta, content: bytes) -> None:
        name = _name(meta)
        if name in self._store.uploads:
            raise Failed(f'FileExists("{name[0]}", "create SST upload cache")')
        if zlib.crc32(content) != meta.crc32:
            raise Failed(f"FileCorrupted: crc32 {zlib.crc32(content)}, expect {meta.crc32}")
        if meta.length != len(content):
            raise Failed(f"FileCorrupted: length {len(content)}, expect {meta.length}")
        path = self._folder / ("_".join(map(str, name)) + ".sst")
        path.write_bytes(content)
        try:
            facts = self._state.files.read(path, content, meta.cf_name, self._state.is_raw)
        except ValueError as error:
            self._find(f"an uploaded file for region {meta.region_id} cannot be read: {error}")
            raise Failed(str(error)) from None
        self._store.uploads[name] = Uploaded(path, facts)
        for key in facts.some_keys:
            self._state.may_split_at(key)

    def _check_api(self, metas: Sequence[import_sstpb_pb2.SSTMeta]) -> None:
        ours = self._state.api_version
        for meta in metas:
            uploaded = self._store.uploads.get(_name(meta))
            is_fine = meta.api_version == ours or (ours, meta.api_version) == (V1TTL, V1)
            if not is_fine and (uploaded is None or uploaded.facts.has_foreign_keys):
                raise Failed("IncompatibleApiVersion")

    def _apply(self, region_id: int, metas: Sequence[import_sstpb_pb2.SSTMeta]) -> None:
        """Check and ingest files on all replicas of the region as it is now."""
        region = self._state.regions.find(region_id)
        if region is None:
            missing = errorpb_pb2.RegionNotFound(region_id=region_id)
            raise Refused("region not found", region_not_found=missing)
        stores = [self._state.stores[peer.store_id] for peer in region.peers]
        for meta in metas:
            try:
                self._check(meta, region)
            except Refused:
                for store in stores:
                    _forget(store, _name(meta))
                raise
        for store in stores:
            for family in ("default", "write"):
                self._ingest(store, region, [meta for meta in metas if meta.cf_name == family])

    def _check(self, meta: import_sstpb_pb2.SSTMeta, region: Region) -> None:
        """Raise Refused for a file that TiKV's `check_sst_for_ingestion` would reject."""
        if meta.cf_name not in ("default", "write"):
            raise Refused(f"invalid cf name {meta.cf_name}")
        if meta.region_id != region.id:
            missing = errorpb_pb2.RegionNotFound(region_id=meta.region_id)
            raise Refused(f"region {meta.region_id} not found", region_not_found=missing)
        if epoch_of(meta.region_epoch) != (region.conf_ver, region.version):
            raise self._state.stale(region)
        self._state.check_key(meta.range.start, region)
        self._state.check_key(meta.range.end, region)

    def _ingest(
        self, store: Store, region: Region, metas: Sequence[import_sstpb_pb2.SSTMeta]
    ) -> None:
        paths = []
        for meta in metas:
            uploaded = store.uploads.get(_name(meta))
            if uploaded is None:
                self._find(f"store {store.id} panics: it lacks a file for region {region.id}")
                continue
            if self._state.is_before(6, 3) and _format_version(uploaded.path) > 4:
                self._find(f"store {store.id} panics: RocksDB 6.4 cannot open the file's format")
            if (self._state.api_version, meta.api_version) == (V1TTL, V1):
                self._find(f"store {store.id} panics at each read: values have no time to live")
            for fault in _misfits(store, region, uploaded.facts):
                self._find(f"store {store.id}, region {region.id}, {meta.cf_name}: {fault}")
            paths.append(uploaded.path)
        if paths:
            store.data.ingest(metas[0].cf_name, paths)
        for meta in metas:
            _forget(store, _name(meta))

    def _find(self, what: str) -> None:
        self._state.findings.append(what)


def _misfits(store: Store, region: Region, facts: FileFacts) -> Iterator[str]:
    """Yield a file's problems that TiKV does not check, but that would lose or hide data."""
    for key in (facts.first, facts.last):
        if key[:1] != b"z" or not region.has(key[1:]):
            yield f"key {key.hex()} of the file lies out of it"
    lost = [key for key in facts.needs if store.data.get("default", key) is None]
    if lost:
        yield f"{len(lost)} long values are not there yet, as of {lost[0].hex()}"


def _format_version(path: Path) -> int:
    """Return the format version of an SST file, which precedes the magic number in its footer."""
    return int.from_bytes(path.read_bytes()[-12:-8], "little")


def _name(meta: import_sstpb_pb2.SSTMeta) -> _Name:
    """Return the fields from which TiKV builds an uploaded file's name."""
    try:
        name = str(uuid.UUID(bytes=meta.uuid))
    except ValueError:
        raise Failed(f"invalid uuid {meta.uuid!r}") from None
    return (name, meta.region_id, *epoch_of(meta.region_epoch), meta.cf_name)


def _forget(store: Store, name: _Name) -> None:
    uploaded = store.uploads.pop(name, None)
    if uploaded:
        uploaded.path.unlink()


def _fail(error: errorpb_pb2.Error) -> NoReturn:
    """Report a Region error as a gRPC status, for responses that have no error field."""
    reason = "DiskSpaceNotEnough" if error.HasField("disk_full") else error.message
    raise Failed(reason)
