"""Ingest SST files into Regions: upload each file to every replica, then ask the leader to ingest.

TiKV ingests a file only if the Region's epoch is the same as at the upload. If a response is lost,
the step is repeated. That changes nothing in TiKV. TiFlash, however, keeps values in memory until
their write records arrive, and exits at a duplicate, so both go into one request.

No replica may be left out, even if its store is down. The Raft log has only the file's name, and a
replica that finds no such file panics, again at every start. A store that stops after the upload
keeps the file, and a replica that is added after the upload changes the epoch.

A store also deletes the files of Regions that it does not know, and Upload does not check for that.
So a file is uploaded only once every store has its replica, which can take a while after a split.

Source: TiKV's src/import/sst_service.rs, and handle_ingest_sst in components/raftstore.
"""

from __future__ import annotations

import math
import threading
import time
import uuid
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from msgspec import Struct

from bkctl.clients.health.store_probe import probe
from bkctl.clients.pd import StoreInfo, describe_rpc_error
from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.tikv import Services, StoreClient
from bkctl.codec.proto import import_service_pb2, import_sstpb_pb2, metapb_pb2
from bkctl.errors import ClusterError
from bkctl.process import heartbeat
from bkctl.process.deadline import Deadline, RetryCause
from bkctl.regions.region import Peer, Region
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.write.add_properties import FileTail
from bkctl.verdict.notice import Notify, routine

MODE_SECONDS = 600
"""A store leaves import mode by itself after this time (import.import-mode-timeout)."""

_CHUNK = 1 << 20
_INGEST_SECONDS = 60.0
_UPLOAD_SECONDS = 30.0
_UPLOADS = 4
# A store that accepts fewer bytes per second than this is considered to hang.
_SLOWEST = 1 << 20
_MODE_TRY_SECONDS = 5.0
_LOOK_SECONDS = 0.25

Guard = Callable[[], float]
"""Returns the monotonic time until which this process may write, or raises BkctlError."""


def unguarded() -> float:
    """Return an infinite deadline, as the `guard` of an `Importer` that may ingest at any time."""
    return math.inf


class SstPart(Struct, frozen=True):
    """An SST file that is ready to be uploaded to TiKV and ingested.

    - `file`: the open local file.
    - `ending`: the bytes that replace the end of the local file in the upload.
    - `family`: the column family.
    - `first_key`, `last_key`: the smallest and largest encoded keys in the file.
    """

    file: SstSource
    ending: FileTail
    family: str
    first_key: bytes
    last_key: bytes

    def pieces(self) -> Iterator[bytes]:
        """Yield the contents of the SST file in chunks for uploading."""
        for offset in range(0, self.ending.offset, _CHUNK):
            yield self.file.read_at(offset, min(_CHUNK, self.ending.offset - offset))
        if self.ending.content:
            yield self.ending.content


class Importer:
    """A thread-safe client that uploads SST files to TiKV stores and ingests them.

    The callback `take` lets the caller throttle uploaded bytes: it receives the size of each chunk
    before the chunk is sent. Each file counts once, even if it is uploaded again to another replica
    or in a retry. The time in `take` counts against no time limit.

    The callback `guard` is called before each ingest request, and returns the `time.monotonic()`
    value at which that request must time out.
    """

    def __init__(
        self,
        stores: StoreClient,
        api_version: int,
        take: Callable[[int], None] | None = None,
        guard: Guard = unguarded,
    ) -> None:
        self._stores = stores
        self._api_version = api_version
        self.take = take
        self.guard = guard

    def put(self, region: Region, parts: Sequence[SstPart], deadline: Deadline) -> None:
        """Upload files whose keys are all in `region`, and ingest them together, until `deadline`.

        Raise RegionRefusedError if the Region changed: the caller must then look it up again, and
        may have to split the file. Raise ClusterError if a retry cannot help.
        """
        for peer in region.peers:
            self._require_replica(region, peer)
        metas = [self._build_sst_meta(region, part) for part in parts]
        for meta, part in zip(metas, parts, strict=True):
            for number, peer in enumerate(region.peers):
                self._upload(peer.store_id, meta, part, deadline, is_first=number == 0)
        while True:
            request = import_service_pb2.MultiIngestRequest(ssts=metas)
            try:
                self._stores.try_region(region, self._ingest_call, request, _INGEST_SECONDS)
                return
            except RegionRefusedError as e:
                if e.is_changed:
                    raise
                deadline.wait(e.cause, str(e), e.at_least)
                now = self._stores.region_at(region.start_key)
                if (now.id, now.epoch) != (region.id, region.epoch):
                    raise RegionRefusedError(str(e), RetryCause.MOVED, is_changed=True) from None
                region = now

    def _require_replica(self, region: Region, peer: Peer) -> None:
        """Raise RegionRefusedError unless the store of `peer` has initialized that replica."""
        import grpc

        if self._stores.store(peer.store_id).is_tiflash:
            return
        tikv = self._stores.services_of(peer.store_id).tikv
        problem = "the store does not have the Region yet"
        try:
            error = probe(tikv, peer.store_id, region.id, peer.id, _UPLOAD_SECONDS)
            if error.HasField("stale_command"):
                return
            if error.HasField("server_is_busy") or error.HasField("store_not_match"):
                problem = error.message
        except grpc.RpcError as e:
            problem = describe_rpc_error(e)
        self._stores.refuse_blocked(peer.store_id)
        self._stores.forget(peer.store_id)
        raise RegionRefusedError(
            f"region {region.id}: cannot upload an SST file to store {peer.store_id} ({problem})",
            RetryCause.UNREACHABLE,
            is_changed=True,
        )

    def _ingest_call(self, store: Services) -> Any:
        """Return a function that calls MultiIngest, and times out by the ingestion deadline.

        The `guard` callback supplies the deadline just before the RPC, because looking up the store
        can take long.
        """

        def call(request: import_service_pb2.MultiIngestRequest, timeout: float) -> Any:
            left = self.guard() - time.monotonic()
            return store.importer.MultiIngest(request, timeout=max(0.0, min(timeout, left)))

        return call

    def _build_sst_meta(self, region: Region, part: SstPart) -> import_sstpb_pb2.SSTMeta:
        crc32 = length = 0
        for piece in part.pieces():
            crc32 = zlib.crc32(piece, crc32)
            length += len(piece)
        meta = import_sstpb_pb2.SSTMeta(
            uuid=uuid.uuid4().bytes,
            range=import_sstpb_pb2.Range(start=part.first_key, end=part.last_key),
            crc32=crc32,
            length=length,
            cf_name=part.family,
            region_id=region.id,
            region_epoch=metapb_pb2.RegionEpoch(
                conf_ver=region.epoch.conf_ver, version=region.epoch.version
            ),
        )
        meta.api_version = self._api_version
        return meta

    def _upload(
        self,
        store_id: int,
        meta: import_sstpb_pb2.SSTMeta,
        part: SstPart,
        deadline: Deadline,
        *,
        is_first: bool,
    ) -> None:
        """Upload an SST file to one TiKV store, with a few retries.

        `is_first` marks the upload to the Region's first replica, the only one whose bytes are
        passed to the `take` callback.
        """
        for tries in range(_UPLOADS):
            take = self.take if is_first and not tries else None
            problem = self._send(store_id, meta, part, take, deadline)
            # After a lost response the file exists, and a store keeps only complete files.
            if not problem or (tries and "FileExists" in problem):
                return
            self._stores.refuse_blocked(store_id)
            what = (
                f"region {meta.region_id}: cannot upload an SST file to store {store_id} "
                f"({problem})"
            )
            is_full = "DiskSpaceNotEnough" in problem or "ResourceNotEnough" in problem
            cause = RetryCause.BUSY if is_full else RetryCause.UNREACHABLE
            deadline.wait(cause, what)
        self._stores.forget(store_id)
        raise RegionRefusedError(what, cause, is_changed=True)

    def _send(
        self,
        store_id: int,
        meta: import_sstpb_pb2.SSTMeta,
        part: SstPart,
        take: Callable[[int], None] | None,
        deadline: Deadline,
    ) -> str:
        """Try once to upload an SST file to a store. Return the error message, or "" on success."""
        import grpc

        throttled = threading.Event()

        def requests() -> Iterator[import_service_pb2.UploadRequest]:
            yield import_service_pb2.UploadRequest(meta=meta)
            for piece in part.pieces():
                if self._stores.pd.is_ending:
                    return  # The store rejects a truncated file.
                if take is not None:
                    throttled.set()
                    take(len(piece))
                    throttled.clear()
                yield import_service_pb2.UploadRequest(data=piece)

        timeout = _UPLOAD_SECONDS + meta.length / _SLOWEST
        upload = self._stores.services_of(store_id).importer.Upload
        try:
            if take is None:
                upload(requests(), timeout=timeout)
            elif not _ends_in_time(upload.future(requests()), timeout, throttled, deadline):
                return f"no answer within {timeout:.0f} s"
        except grpc.RpcError as e:
            return describe_rpc_error(e)
        return ""


def _ends_in_time(
    call: Any, seconds: float, throttled: threading.Event, deadline: Deadline
) -> bool:
    """Wait up to `seconds` for a gRPC call; return True if it ended, or else cancel it.

    A failed call raises its error. The time in which `throttled` is set does not count, and is
    added to `deadline`.
    """
    import grpc

    try:
        while seconds > 0:
            with suppress(grpc.FutureTimeoutError):
                call.result(_LOOK_SECONDS)
                return True
            heartbeat.beat()
            if throttled.is_set():
                deadline.extend(_LOOK_SECONDS)
            else:
                seconds -= _LOOK_SECONDS
        return False
    finally:
        call.cancel()


@contextmanager
def import_mode(stores: StoreClient, start: bytes, end: bytes, warn: Notify) -> Iterator[None]:
    """Keep the TiKV stores in import mode for the keys `[start, end)` during the `with` block.

    Import mode only speeds up ingestion, so a store that cannot be switched is just reported to
    `warn`. A store leaves import mode by itself after a timeout.
    """
    ended = threading.Event()
    keys = import_sstpb_pb2.Range(start=stores.region_key(start), end=stores.region_key(end))

    def switch(mode: import_service_pb2.SwitchMode, warned_stores: set[int]) -> None:
        request = import_service_pb2.SwitchModeRequest(mode=mode, ranges=[keys])
        for store in _importing_stores(stores):
            problem = _switch(stores, store, request)
            if problem and store.id not in warned_stores:
                warned_stores.add(store.id)
                warn(problem)

    warned_stores: set[int] = set()

    def renew() -> None:
        while not ended.wait(MODE_SECONDS / 3):
            try:
                switch(import_service_pb2.Import, warned_stores)
            except ClusterError as e:
                warn(
                    routine(
                        f"cannot renew the import mode of the stores: {e}. The restore continues, "
                        "but may be slower"
                    )
                )

    thread = threading.Thread(target=renew, daemon=True, name="import-mode")
    try:
        switch(import_service_pb2.Import, warned_stores)
        thread.start()
        yield
    finally:
        ended.set()
        if thread.ident is not None:
            thread.join()
        try:
            switch(import_service_pb2.Normal, set())
        except ClusterError as e:
            warn(
                routine(
                    f"cannot switch the stores back to normal mode: {e}. They leave import mode "
                    f"by themselves within {MODE_SECONDS // 60} min"
                )
            )


def _importing_stores(stores: StoreClient) -> Sequence[StoreInfo]:
    return [store for store in stores.pd.stores() if store.is_up and not store.is_tiflash]


def _switch(
    stores: StoreClient, store: StoreInfo, request: import_service_pb2.SwitchModeRequest
) -> str:
    """Switch one TiKV store to import mode or normal mode, with retries.

    Return the error message, or "" on success.
    """
    import grpc

    deadline = stores.pd.deadline(_MODE_TRY_SECONDS)
    while True:
        try:
            stores.services_of(store.id).importer.SwitchMode(request, timeout=_MODE_TRY_SECONDS)
            return ""
        except grpc.RpcError as e:
            problem = f"cannot switch the import mode of store {store.id} ({describe_rpc_error(e)})"
        try:
            deadline.wait(RetryCause.UNREACHABLE, problem)
        except ClusterError as e:
            return (
                f"{e}. The store returns to normal mode by itself within {MODE_SECONDS // 60} min"
            )
