"""Puts SST files into regions: sent to each of their peers' stores, then taken in by the leader.

TiKV takes a file in only if the region is as it was when the file was sent. What a lost answer
leaves open is done once more: the same records again change nothing. Source: TiKV's
src/import/sst_service.rs, check_sst_for_ingestion in components/raftstore.
"""

from __future__ import annotations

import threading
import uuid
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from msgspec import Struct

from bkctl.codec.proto import import_service_pb2, import_sstpb_pb2, metapb_pb2
from bkctl.errors import ClusterError
from bkctl.regions.region import Region
from bkctl.sst.write.add_properties import FileTail
from bkctl.tikv.deadline import Deadline, RetryCause
from bkctl.tikv.pd import StoreInfo, told
from bkctl.tikv.refusals import RegionRefusedError
from bkctl.tikv.tikv import StoreClient

MODE_SECONDS = 600
"""A store goes back to its normal mode by itself after so long (import.import-mode-timeout)."""

_CHUNK = 1 << 20
_INGEST_SECONDS = 60.0
_UPLOAD_SECONDS = 30.0
_UPLOADS = 4
# Bytes a second that a store takes at least, or it is taken for one that hangs.
_SLOWEST = 1 << 20
_MODE_TRY_SECONDS = 5.0


class SstPart(Struct, frozen=True):
    """A finished SST file whose records lie between two keys, both in it, as regions have them.

    It is sent with another `ending` than it has at `path`.
    """

    path: Path
    ending: FileTail
    family: str
    first_key: bytes
    last_key: bytes

    def pieces(self) -> Iterator[bytes]:
        """What is sent, piece by piece."""
        left = self.ending.offset
        with self.path.open("rb") as file:
            while chunk := file.read(min(_CHUNK, left)):
                left -= len(chunk)
                yield chunk
        yield self.ending.content


class Importer:
    """For many threads; `take` is told of bytes before they are sent, each file's counted once."""

    def __init__(
        self, stores: StoreClient, api_version: int, take: Callable[[int], None] = lambda size: None
    ) -> None:
        self._stores = stores
        self._api_version = api_version
        self._take = take

    def put(self, region: Region, part: SstPart, deadline: Deadline) -> None:
        """Have a region hold a file's records, which must lie in it, as long as `deadline` lasts.

        Raises RegionRefusedError where it has to be done again, with the region as it is then: the
        file may have to be cut otherwise. Raises ClusterError where no try can help.
        """
        meta = self._meta_of(region, part)
        for number, peer in enumerate(region.peers):
            self._upload(peer.store_id, meta, part, deadline, is_first=number == 0)
        while True:
            request = import_service_pb2.MultiIngestRequest(ssts=[meta])
            try:
                self._stores.try_region(
                    region, lambda store: store.importer.MultiIngest, request, _INGEST_SECONDS
                )
                return
            except RegionRefusedError as e:
                if e.is_changed:
                    raise
                deadline.wait(e.cause, str(e), e.at_least)
                now = self._stores.region_at(region.start_key)
                if (now.id, now.epoch) != (region.id, region.epoch):
                    raise RegionRefusedError(str(e), RetryCause.MOVED, is_changed=True) from None
                region = now

    def _meta_of(self, region: Region, part: SstPart) -> import_sstpb_pb2.SSTMeta:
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
        """Have a store keep the file for later, in a few tries."""
        for tries in range(_UPLOADS):
            problem = self._send(store_id, meta, part, is_first=is_first and not tries)
            # After a lost answer the file is there; a store keeps none but whole ones.
            if not problem or (tries and "FileExists" in problem):
                return
            what = f"region {meta.region_id}: store {store_id} does not take a file ({problem})"
            is_full = "DiskSpaceNotEnough" in problem or "ResourceNotEnough" in problem
            cause = RetryCause.BUSY if is_full else RetryCause.UNREACHABLE
            deadline.wait(cause, what)
        self._stores.forget(store_id)
        raise RegionRefusedError(what, cause, is_changed=True)

    def _send(
        self, store_id: int, meta: import_sstpb_pb2.SSTMeta, part: SstPart, *, is_first: bool
    ) -> str:
        """Send a file once; what went wrong, or nothing."""
        import grpc

        def requests() -> Iterator[import_service_pb2.UploadRequest]:
            yield import_service_pb2.UploadRequest(meta=meta)
            for piece in part.pieces():
                if self._stores.pd.is_ending:
                    return  # a file that is cut off is refused
                if is_first:
                    self._take(len(piece))
                yield import_service_pb2.UploadRequest(data=piece)

        timeout = _UPLOAD_SECONDS + meta.length / _SLOWEST
        try:
            self._stores.services_of(store_id).importer.Upload(requests(), timeout=timeout)
        except grpc.RpcError as e:
            return told(e)
        return ""


@contextmanager
def import_mode(
    stores: StoreClient, start: bytes, end: bytes, warn: Callable[[str], None]
) -> Iterator[None]:
    """Within the block, stores are in import mode for [start, end); they are normal after it.

    `warn` is told of stores that cannot be switched: before the end only speed depends on it, and
    after it they switch by themselves.
    """
    ended = threading.Event()
    keys = import_sstpb_pb2.Range(start=stores.region_key(start), end=stores.region_key(end))

    def switch(mode: import_service_pb2.SwitchMode, told_of: set[int]) -> None:
        request = import_service_pb2.SwitchModeRequest(mode=mode, ranges=[keys])
        for store in _importing_stores(stores):
            problem = _switch(stores, store, request)
            if problem and store.id not in told_of:
                told_of.add(store.id)
                warn(problem)

    told_of: set[int] = set()

    def renew() -> None:
        while not ended.wait(MODE_SECONDS / 3):
            try:
                switch(import_service_pb2.Import, told_of)
            except ClusterError as e:
                warn(f"import mode is not renewed: {e}")

    thread = threading.Thread(target=renew, daemon=True, name="import-mode")
    try:
        switch(import_service_pb2.Import, told_of)
        thread.start()
        yield
    finally:
        ended.set()
        if thread.ident is not None:
            thread.join()
        try:
            switch(import_service_pb2.Normal, set())
        except ClusterError as e:
            warn(f"stores leave import mode by themselves within {MODE_SECONDS // 60} min: {e}")


def _importing_stores(stores: StoreClient) -> Sequence[StoreInfo]:
    return [store for store in stores.pd.stores() if store.is_up and not store.is_tiflash]


def _switch(
    stores: StoreClient, store: StoreInfo, request: import_service_pb2.SwitchModeRequest
) -> str:
    """Switch a store, in three tries; what went wrong, or nothing."""
    import grpc

    deadline = stores.pd.deadline(_MODE_TRY_SECONDS)
    while True:
        try:
            stores.services_of(store.id).importer.SwitchMode(request, timeout=_MODE_TRY_SECONDS)
            return ""
        except grpc.RpcError as e:
            problem = f"store {store.id} does not switch its mode ({told(e)})"
        try:
            deadline.wait(RetryCause.UNREACHABLE, problem)
        except ClusterError as e:
            return f"{e}; it is normal by itself within {MODE_SECONDS // 60} min"
