"""Run a fake cluster of PD servers and TiKV stores in threads of the test process.

    with Cluster(tmp_path, bounds=[b"m", b"t"]) as cluster:
        run("restore", …, "--pd", cluster.pd_address)
        assert cluster.contents() == expected

Run bkctl in a separate process if it must fork, which is unsafe with these threads.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType

import grpc

from bkctl.codec.proto import raft_serverpb_pb2
from bkctl.codec.proto.backup_service_pb2_grpc import add_BackupServicer_to_server
from bkctl.codec.proto.debug_service_pb2_grpc import add_DebugServicer_to_server
from bkctl.codec.proto.etcd_pb2_grpc import add_KVServicer_to_server, add_LeaseServicer_to_server
from bkctl.codec.proto.import_service_pb2_grpc import add_ImportSSTServicer_to_server
from bkctl.codec.proto.pdpb_pb2_grpc import add_PDServicer_to_server
from bkctl.codec.proto.tikvpb_pb2_grpc import add_TikvServicer_to_server
from tests.support.fake_cluster.backing_up import BackupService
from tests.support.fake_cluster.data import Change, FileReader, StoreData
from tests.support.fake_cluster.debugging import DebugService, DebugThread
from tests.support.fake_cluster.etcd import KeyService, LeaseService
from tests.support.fake_cluster.faults import Faults
from tests.support.fake_cluster.importing import ImportService
from tests.support.fake_cluster.placement import CLUSTER_ID, Placement, PlacementService
from tests.support.fake_cluster.reading import Read, locks_in, raw_rows, visible
from tests.support.fake_cluster.records import (
    MAX_TS,
    Lock,
    Write,
    encode_key,
    shared_record,
    versioned,
)
from tests.support.fake_cluster.regions import Region, RegionMap
from tests.support.fake_cluster.serving import TikvService
from tests.support.fake_cluster.state import State, Store
from tests.support.fake_cluster.web import Front, WebServer

# Like TiKV, accept requests and send responses of any size.
_OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]

_Reader = Callable[[StoreData, Region], dict[bytes, bytes]]


@dataclass(frozen=True, slots=True)
class Certificates:
    """PEM files of the CA and the servers. Clients need a certificate that `ca` has signed."""

    ca: Path
    cert: Path
    key: Path


class Cluster:
    """A fake cluster that runs within the `with` block.

    `bounds` are the unencoded split keys; a RawKV cluster (`is_raw`) with API V1 does not encode
    them. Stores are numbered from 1, and kept in `folder/store-N`. If a KV RocksDB exists there,
    even a real TiKV's, its data is kept and its Regions are replaced. `api_version` is 0 (V1), 1
    (V1 with TTL) or 2. `tiflash` adds a TiFlash store with a replica of every Region. PD and the
    stores behave like the release `version`. With `has_raft`, they record their applied indexes,
    and have the debug service.

    Leaving the block fails if a request would have made TiKV panic, lose data or build a very large
    answer, unless the test has removed that entry from `findings`.
    """

    def __init__(
        self,
        folder: Path,
        *,
        stores: int = 3,
        replicas: int = 3,
        bounds: Sequence[bytes] = (),
        seed: int = 0,
        is_raw: bool = False,
        api_version: int = 0,
        pds: int = 1,
        tls: Certificates | None = None,
        tiflash: bool = False,
        version: str = "8.5.0",
        has_raft: bool = False,
    ) -> None:
        self._folder = folder
        self._tls = tls
        is_plain = is_raw and api_version < 2
        edges = [bound if is_plain else encode_key(bound) for bound in bounds if bound]
        ids = range(1, stores + 1)
        regions = RegionMap(edges, ids, min(replicas, stores))
        self.faults = Faults(seed)
        made = [Store(store_id, StoreData(folder / f"store-{store_id}")) for store_id in ids]
        if tiflash:
            made.append(Store(stores + 1, StoreData(folder / "tiflash"), is_tiflash=True))
            regions.add_learners(stores + 1)
        for store in made:
            _identify(store, api_version)
        files = FileReader(folder / "files-read")
        self.state = State(
            regions, made, files, self.faults, is_raw, api_version, version, has_raft
        )
        self.placement = Placement(scheme="https" if tls else "http")
        self._pds = pds
        self._debug_threads = {e.id: DebugThread(DebugService(self.state, e)) for e in made}
        self._servers: dict[int, grpc.Server] = {}
        self._others: list[grpc.Server] = []
        self._web: WebServer | None = None
        self._fronts: list[Front] = []

    def __enter__(self) -> Cluster:
        for store_id in self.state.stores:
            self.start_store(store_id)
        self._web = WebServer(self.state, self.placement)
        leases = LeaseService(self.state)
        for place in range(self._pds):
            server = _server()
            service = PlacementService(self.state, self.placement, place)
            add_PDServicer_to_server(service, server)
            add_LeaseServicer_to_server(leases, server)
            add_KVServicer_to_server(KeyService(self.placement), server)
            port = server.add_insecure_port("127.0.0.1:0")
            server.start()
            self._others.append(server)
            self._fronts.append(Front(port, self._web.port, _context(self._tls)))
            self.placement.members.append(f"127.0.0.1:{self._fronts[-1].port}")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for front in self._fronts:
            front.stop()
        if self._web:
            self._web.stop()
        stopping = [server.stop(None) for server in (*self._others, *self._servers.values())]
        for stopped in stopping:
            stopped.wait()
        with self.state.lock:
            self.state.files.close()
            for store in self.state.stores.values():
                store.data.close()
        if kind is None:
            assert not self.state.findings, "\n".join(self.state.findings)

    @property
    def pd_address(self) -> str:
        """HOST:PORT of each PD, separated by commas."""
        return ",".join(self.placement.members)

    @property
    def findings(self) -> list[str]:
        """Descriptions of the requests that would have made TiKV panic or lose data."""
        return self.state.findings

    @property
    def regions(self) -> list[Region]:
        """The current Regions, in key order."""
        with self.state.lock:
            return list(self.state.regions)

    @property
    def is_normal(self) -> bool:
        """Whether no store is in import mode, and PD has no pauses or temporary settings."""
        are_stores_normal = not any(store.is_importing for store in self.state.stores.values())
        return are_stores_normal and self.placement.is_normal

    def now(self) -> int:
        """Return a new timestamp from PD."""
        return self.state.now()

    def advance(self, seconds: float) -> None:
        """Move PD's clock forward."""
        with self.state.lock:
            self.state.clock_ms += int(seconds * 1000)

    def store_path(self, store_id: int) -> Path:
        """Return a store's RocksDB directory, which may be read while the store runs."""
        return self.state.stores[store_id].data.path

    @contextmanager
    def compaction(self, *store_ids: int) -> Iterator[dict[int, list[str]]]:
        """Hold the debug threads of some stores, or of all, as `tikv-ctl compact` does.

        Provide the names of the requests that have joined each store's queue.
        """
        queues: dict[int, list[str]] = {each: [] for each in store_ids or self.state.stores}
        for store_id, queue in queues.items():
            self._debug_threads[store_id].queue = queue
        try:
            yield queues
        finally:
            for store_id in queues:
                self._debug_threads[store_id].queue = None

    def stop_store(self, store_id: int) -> None:
        """Break a store's connections; it can be reached again after `start_store`."""
        self.state.stores[store_id].is_running = False
        self._servers.pop(store_id).stop(None).wait()

    def start_store(self, store_id: int) -> None:
        """Start a store's server, at its previous address if it had one."""
        store = self.state.stores[store_id]
        server = _server()
        add_TikvServicer_to_server(TikvService(self.state, store), server)
        add_BackupServicer_to_server(BackupService(self.state, store), server)
        if self.state.has_raft:
            add_DebugServicer_to_server(self._debug_threads[store_id], server)
        importing = ImportService(self.state, store, self._folder / f"import-{store_id}")
        add_ImportSSTServicer_to_server(importing, server)
        if store.is_tiflash:
            # TiFlash's client address has no import service.
            self._others.append(_server())
            store.address = self._listen(self._others[-1])
            store.peer_address = self._listen(server)
        else:
            store.address = self._listen(server, store.address)
        self._servers[store_id] = server
        store.is_running = True

    def _listen(self, server: grpc.Server, address: str = "") -> str:
        """Start a server at `address` or on a free port, and return its address."""
        address = address or "127.0.0.1:0"
        if self._tls:
            port = server.add_secure_port(address, _credentials(self._tls))
        else:
            port = server.add_insecure_port(address)
        server.start()
        return f"127.0.0.1:{port}"

    def lock(self, raw_key: bytes, lock: Lock, long_value: bytes | None = None) -> None:
        """Write a transaction lock and its default CF value, as a prewrite does."""
        changes = [Change("lock", b"z" + encode_key(raw_key), lock.to_bytes())]
        if long_value is not None:
            changes.append(Change("default", versioned(raw_key, lock.start_ts), long_value))
        self._write(raw_key, changes)

    def share_lock(self, raw_key: bytes, holders: list[Lock] | None) -> None:
        """Write a shared lock, as a foreign key check of TiDB 8.5.6 can, or remove it."""
        record = None if holders is None else shared_record(holders)
        self._write(raw_key, [Change("lock", b"z" + encode_key(raw_key), record)])

    def commit(self, raw_key: bytes, start_ts: int, commit_ts: int, value: bytes) -> None:
        """Write a committed put, without a prewrite."""
        if len(value) <= 255:
            changes = []
            record = Write("P", start_ts, value)
        else:
            changes = [Change("default", versioned(raw_key, start_ts), value)]
            record = Write("P", start_ts)
        changes.append(Change("write", versioned(raw_key, commit_ts), record.to_bytes()))
        self._write(raw_key, changes)

    def delete(self, raw_key: bytes) -> None:
        """Write a committed delete, without a prewrite."""
        record = Write("D", self.now()).to_bytes()
        self._write(raw_key, [Change("write", versioned(raw_key, self.now()), record)])

    def commit_lock(self, raw_key: bytes) -> None:
        """Commit a transaction that only locked a key."""
        record = Write("L", self.now()).to_bytes()
        self._write(raw_key, [Change("write", versioned(raw_key, self.now()), record)])

    def roll_back(self, raw_key: bytes, start_ts: int) -> None:
        """Write a protected rollback record."""
        record = Write("R", start_ts, b"p").to_bytes()
        self._write(raw_key, [Change("write", versioned(raw_key, start_ts), record)])

    def put_raw(self, key: bytes, value: bytes) -> None:
        """Write a RawKV pair in the format of API V1."""
        with self.state.lock:
            change = Change("default", b"z" + key, value)
            self.state.write(self.state.regions.at(key), [change])

    def cut_pd(self) -> None:
        """Break all connections to PD."""
        for front in self._fronts:
            front.cut()

    def contents(
        self, ts: int = MAX_TS, ignored: Iterable[int] = (), start: bytes = b""
    ) -> dict[bytes, bytes]:
        """Return the values visible at `ts` by unencoded key, and assert that replicas agree.

        A blocking lock fails the read, unless its start_ts is in `ignored`. Only Regions that start
        at or after `start` are read.
        """
        read, first = Read(ts, frozenset(ignored)), self.state.bound(start) if start else b""

        def read_region(data: StoreData, region: Region) -> dict[bytes, bytes]:
            is_asked_for = region.start >= first
            return visible(data, region.start, region.end, read) if is_asked_for else {}

        return self._read(read_region)

    def locks(self) -> dict[bytes, Lock]:
        """Return the transaction locks on the Regions' leaders, by unencoded key."""
        with self.state.lock:
            return {
                raw_key: lock
                for region in self.state.regions
                for raw_key, lock in locks_in(
                    self.state.stores[region.leader.store_id].data, region.start, region.end
                )
            }

    def raw_contents(self, family: str = "default") -> dict[bytes, bytes]:
        """Return all RawKV data, and assert that replicas agree."""
        api = self.state.api_version
        return self._read(
            lambda data, region: dict(raw_rows(data, family, region.start, region.end, api))
        )

    def _write(self, raw_key: bytes, changes: list[Change]) -> None:
        with self.state.lock:
            self.state.write(self.state.regions.at(encode_key(raw_key)), changes)

    def _read(self, read: _Reader) -> dict[bytes, bytes]:
        found: dict[bytes, bytes] = {}
        with self.state.lock:
            for region in self.state.regions:
                copies = {
                    peer.store_id: read(self.state.stores[peer.store_id].data, region)
                    for peer in region.peers
                }
                led = copies[region.leader.store_id]
                differ = [store_id for store_id, copy in copies.items() if copy != led]
                assert not differ, f"region {region.id}: stores {differ} differ from its leader's"
                found |= led
        return found


def _identify(store: Store, api_version: int) -> None:
    """Write this cluster's store identity, and delete any Regions of an earlier cluster."""
    stale = [Change("raft", key, None) for key, _ in store.data.scan("raft", b"\x01", b"\x02")]
    ident = raft_serverpb_pb2.StoreIdent(
        cluster_id=CLUSTER_ID, store_id=store.id, api_version=api_version
    )
    store.data.write([*stale, Change("default", b"\x01\x01", ident.SerializeToString())])


def _server() -> grpc.Server:
    return grpc.server(ThreadPoolExecutor(max_workers=32), options=_OPTIONS)


def _credentials(tls: Certificates) -> grpc.ServerCredentials:
    pair = (tls.key.read_bytes(), tls.cert.read_bytes())
    return grpc.ssl_server_credentials([pair], tls.ca.read_bytes(), require_client_auth=True)


def _context(tls: Certificates | None) -> ssl.SSLContext | None:
    """Return PD's TLS context, which offers HTTP/2 because gRPC requires it."""
    if tls is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=str(tls.ca))
    context.load_cert_chain(tls.cert, tls.key)
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as in PD
    context.set_alpn_protocols(["h2", "http/1.1"])
    return context
