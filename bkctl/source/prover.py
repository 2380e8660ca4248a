"""Prepare running stores for snapshots that need neither their Raft logs nor much of their WALs.

    1. ask      the voters for a target index of each Region (`bkctl.clients.region_targets`)
    2. flush    a store's memtables, if its WAL is large and the user allows it
    3. accept   the replicas that have the target in the snapshot (`bkctl.raft.raft_apply.proved`)
    4. check    that no directory is a copy of a store (`bkctl.source.store_identity`)

This does not replace the settled TSO, which must be taken first.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import wait
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import BkctlError, ClusterError, UsageError
from bkctl.keys import NO_KEYS, KeySet
from bkctl.process.deadline import ELECTION_SECONDS
from bkctl.raft.replica_choice import is_by_proof
from bkctl.source.store_identity import advertised_address, refuse_copy
from bkctl.store.datadir.layout import StoreLayout, is_in_use, locate
from bkctl.store.datadir.owner import Owner, find_owner, wal_size
from bkctl.store.datadir.proof import Proof
from bkctl.verdict.notice import Notify

if TYPE_CHECKING:
    from bkctl.clients.pd import PdClient, StoreInfo
    from bkctl.clients.replica_positions import Positions, ReplicaPosition
    from bkctl.raft.open_store import OpenStore
    from bkctl.security import Tls
    from bkctl.store.open_store import OnHost, Prover, SourceOptions
    from bkctl.tidb.schema.meta_reader import SchemaReader

# A smaller WAL is cheaper to read than the compaction that a few more level 0 files cause.
_LARGE_WAL = 64 << 20
_PD_SECONDS = ELECTION_SECONDS
_SCHEMA_SECONDS = 10.0
_HIDDEN = (
    "bkctl cannot see TiKV's process; run bkctl as TiKV's user or root, in TiKV's PID and network "
    "namespaces"
)


class ClusterProver:
    """Obtains a proof from the cluster whose PD is at `endpoints`, once per set of snapshots.

    Call `begin` before the stores are opened, and `refuse_copies` afterwards. The cluster is asked
    when the first running store calls `prepare`, which is thread-safe.
    """

    def __init__(self, endpoints: str, tls: Tls | None, notify: Notify, *, may_flush: bool) -> None:
        self._endpoints, self._tls, self._notify = endpoints, tls, notify
        self._may_flush = may_flush
        self._lock = threading.Lock()
        self._busy_hosts: set[str] = set()
        self._stores: Mapping[int, StoreInfo] = {}
        self.notes: list[str] = []
        self.begin(lambda: NO_KEYS, is_one_store=False)

    def begin(self, keys: Callable[[], KeySet], *, is_one_store: bool) -> None:
        """Discard the previous proof. The next one is for `keys`, encoded as Region boundaries."""
        self._keys, self._is_one_store, self._has_asked = keys, is_one_store, False
        self._positions: Positions = {}
        self.proof: Proof | None = None

    def prepare(
        self, options: SourceOptions, on_host: OnHost, is_cancelled: Callable[[], bool]
    ) -> SourceOptions:
        if not options.can_use_proof or (running := on_host(_inspect)) is None:
            return replace(options, proof=None)
        address, wal_bytes = running
        with self._lock:
            if not self._has_asked:
                self._ask(address, is_cancelled)
                self._has_asked = True
        if self.proof is None:
            return replace(options, proof=None)
        if self._may_flush:
            self._flush(str(options.path), wal_bytes, on_host, is_cancelled)
        elif wal_bytes > _LARGE_WAL:
            self._note("a large WAL was read, which --flush would avoid")
        is_useless = self.proof.asked and not self.proof.targets
        return replace(options, proof=None if is_useless else self.proof)

    def refuse_copies(self, sources: Sequence[OpenStore], is_cancelled: Callable[[], bool]) -> None:
        """Raise UsageError if one of the snapshots `sources` is not of the cluster's own store."""
        for source in sources:
            store = self._stores.get(source.ident.store_id)
            if store and self.proof and source.ident.cluster_id == self.proof.cluster_id:
                ask = partial(self._ask_again, store, is_cancelled)
                refuse_copy(source, store.address, self._positions.get(store.id, {}), ask)
        self._positions = {}

    def look_up(self, select: Callable[[SchemaReader], KeySet], ts: int) -> KeySet | None:
        """Return the keys that `select` finds in the cluster's schemas at `ts`.

        Return None if that fails or is slow. The lookup in the snapshots reports any error.
        """
        from bkctl.clients.kv.reading import pages_at, pairs_of
        from bkctl.clients.tikv import StoreClient
        from bkctl.tidb.schema.meta_reader import SchemaReader

        try:
            with self._connect() as pd, pd.threads(1, "schemas") as threads:
                # A read at a timestamp that PD has not issued would move commits into the future.
                pages = partial(pages_at, StoreClient(pd), min(ts, pd.tso()))
                lookup = threads.submit(select, SchemaReader(lambda *keys: pairs_of(pages(*keys))))
                return lookup.result() if wait([lookup], _SCHEMA_SECONDS).done else None
        except BkctlError:
            return None

    def _connect(self) -> PdClient:
        from bkctl.clients.pd import PdClient

        return PdClient(self._endpoints, self._tls, seconds=_PD_SECONDS)

    def _ask(self, address: str, is_cancelled: Callable[[], bool]) -> None:
        from bkctl.clients.region_targets import TargetSearch
        from bkctl.clients.replica_positions import PositionReader

        try:
            with self._connect() as pd:
                reader, keys = PositionReader(pd, is_cancelled), self._keys()
                own = (each.id for each in reader.stores.values() if each.address == address)
                search = TargetSearch(pd, reader, next(own, 0) if self._is_one_store else 0)
                search.run(keys)
        except (ClusterError, UsageError) as e:
            self._note(f"the Raft logs were read, because PD is not available: {e}")
            return
        self._stores, self._positions = reader.stores, search.positions
        self.proof = Proof(pd.cluster_id, keys, tuple(search.targets.values()))
        for store_id, why in sorted(reader.silent.items()):
            self._note(f"store {store_id} did not report its Raft positions ({why})")

    def _ask_again(
        self, store: StoreInfo, is_cancelled: Callable[[], bool], region_ids: list[int]
    ) -> Mapping[int, ReplicaPosition]:
        from bkctl.clients.replica_positions import PositionReader

        try:
            with self._connect() as pd:
                reader = PositionReader(pd, is_cancelled)
                found = reader.read({store.id: region_ids}).get(store.id, {})
                why = reader.silent.get(store.id)
        except (ClusterError, UsageError) as e:
            found, why = {}, str(e)
        if why:
            self._note(
                f"the directory of store {store.id} is assumed not to be a copy, because the store "
                f"could not be asked after the snapshot ({why})"
            )
        return found

    def _flush(
        self, path: str, wal_bytes: int, on_host: OnHost, is_cancelled: Callable[[], bool]
    ) -> None:
        from bkctl.clients.flush import (
            FlushFailedError,
            flush_store,
            lasting_obstacle,
            turn_to_flush,
        )

        owner = on_host(partial(_owner, {n: each.address for n, each in self._stores.items()}))
        obstacle = (
            _HIDDEN if owner is None else lasting_obstacle(self._stores[owner.store_id], owner)
        )
        warning = f"--flush has no effect on {path}, because {obstacle}. Omit it for now"
        if obstacle and self._note(warning):
            self._notify(warning)
        if obstacle or wal_bytes <= _LARGE_WAL:
            return
        store = self._stores[owner.store_id]
        name = f"store {store.id} at {store.address}, with {wal_bytes >> 20:,} MiB of WAL,"
        try:
            with turn_to_flush(owner.host, is_cancelled), self._connect() as pd:
                if owner.host in self._busy_hosts:
                    raise ClusterError("an earlier flush on its host may still be running")
                try:
                    flush_store(pd, store, owner, is_cancelled)
                except FlushFailedError:
                    self._busy_hosts.add(owner.host)
                    raise
        except (ClusterError, UsageError) as e:
            self._note(f"{name} was not flushed, because {e}")
        else:
            self._note(f"{name} was asked to flush its memtables")

    def _note(self, message: str) -> bool:
        """Add a note to the report, and return whether it is new."""
        if is_new := message not in self.notes:
            self.notes.append(message)
        return is_new


def proof_notes(stores: Iterable[OpenStore], prover: Prover | None) -> list[str]:
    """Return notes for the backup report on whether the stores were read with their Raft logs."""
    proved = [each.ident.store_id for each in stores if is_by_proof(each.replica_statuses)]
    return [*describe_proved(proved), *(() if prover is None else dict.fromkeys(prover.notes))]


def describe_proved(store_ids: Iterable[int]) -> list[str]:
    """Return a note on the stores that were read without their Raft logs, if there are any."""
    if not (ids := sorted(store_ids)):
        return []
    stores = f"store{'s' * (len(ids) > 1)} {', '.join(map(str, ids))}"
    return [f"no Raft log was read on {stores}, whose replicas the cluster proved to be current"]


def _inspect(options: SourceOptions, is_cancelled: Callable[[], bool]) -> tuple[str, int] | None:
    """Return a running store's address and the bytes of its WAL, or None if it is stopped."""
    if not is_in_use(options.path):
        return None
    layout = _layout(options)
    return advertised_address(layout.db_dir), wal_size(layout)


def _owner(
    addresses: Mapping[int, str], options: SourceOptions, is_cancelled: Callable[[], bool]
) -> Owner | None:
    return find_owner(_layout(options), addresses)


def _layout(options: SourceOptions) -> StoreLayout:
    layout = locate(options.path, options.wal_dir, options.master_key)
    if layout.at_rest is not None:
        layout.at_rest.close()
    return layout
