"""Flush a running store before its snapshot, if its WAL is large and the user allows it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import ClusterError, UsageError
from bkctl.raft.replica_choice import is_by_proof
from bkctl.store.datadir.layout import is_in_use, locate
from bkctl.store.datadir.owner import Owner, find_owner
from bkctl.store.open_store import OnHost, Prover, SourceOptions

if TYPE_CHECKING:
    from bkctl.clients.pd import PdClient, StoreInfo
    from bkctl.raft.open_store import OpenStore
    from bkctl.security import Tls

# A smaller WAL is cheaper to read than the compaction that a few more level 0 files cause.
_LARGE_WAL = 64 << 20
_PD_SECONDS = 10.0


class ClusterProver:
    """Asks a running cluster to confirm that a store's replicas have every acknowledged write.

    Such a store can be read without its Raft log. `endpoints` are the addresses of the cluster's
    PD. The object is thread-safe.
    """

    def __init__(self, endpoints: str, tls: Tls | None, *, may_flush: bool) -> None:
        self._endpoints, self._tls, self.may_flush = endpoints, tls, may_flush
        self._busy_hosts: set[str] = set()
        self._is_pd_down = False
        self.notes: list[str] = []

    def prepare(
        self, options: SourceOptions, on_host: OnHost, is_cancelled: Callable[[], bool]
    ) -> SourceOptions:
        options = replace(options, proof=None)
        if self._is_pd_down or not options.can_use_proof or not on_host(_is_running):
            return options
        from bkctl.clients.pd import PdClient

        try:
            pd = PdClient(self._endpoints, self._tls, seconds=_PD_SECONDS)
        except (ClusterError, UsageError) as e:
            self._is_pd_down = True
            self._note(f"the Raft logs were read, because PD is not available: {e}")
            return options
        name = str(options.path)
        try:
            with pd:
                stores = {each.id: each for each in pd.stores() if not each.is_tiflash}
                owner = on_host(partial(_owner, {n: each.address for n, each in stores.items()}))
                if owner is None:
                    raise ClusterError(
                        "the process that uses it is no TiKV of this cluster, or is hidden from "
                        "this user or container"
                    )
                store = stores[owner.store_id]
                name = f"store {store.id} at {store.address}"
                if self.may_flush and owner.wal_bytes > _LARGE_WAL:
                    self._flush(pd, store, owner, is_cancelled)
                elif owner.wal_bytes > _LARGE_WAL:
                    self._note("a large WAL was read, which --flush would avoid")
        except ClusterError as e:
            self._note(f"{name} was not flushed, because {e}")
        return options

    def _flush(
        self, pd: PdClient, store: StoreInfo, owner: Owner, is_cancelled: Callable[[], bool]
    ) -> None:
        from bkctl.clients.flush import FlushFailedError, flush_store, turn_to_flush

        name = f"store {store.id} at {store.address}, with {owner.wal_bytes >> 20:,} MiB of WAL,"
        try:
            with turn_to_flush(owner.host, is_cancelled):
                if owner.host in self._busy_hosts:
                    raise ClusterError("an earlier flush on its host may still be running")
                try:
                    flush_store(pd, store, owner, is_cancelled)
                except FlushFailedError:
                    self._busy_hosts.add(owner.host)
                    raise
        except ClusterError as e:
            self._note(f"{name} was not flushed, because {e}")
        else:
            self._note(f"{name} was asked to flush its memtables")

    def _note(self, message: str) -> None:
        if message not in self.notes:
            self.notes.append(message)


def proof_notes(stores: Iterable[OpenStore], prover: Prover | None) -> list[str]:
    """Return notes for the backup report on whether the stores were read with their Raft logs."""
    proved = [each.ident.store_id for each in stores if is_by_proof(each.replica_statuses)]
    return [*describe_proved(proved), *(() if prover is None else prover.notes)]


def describe_proved(store_ids: Iterable[int]) -> list[str]:
    """Return a note on the stores that were read without their Raft logs, if there are any."""
    if not (ids := sorted(store_ids)):
        return []
    stores = f"store{'s' * (len(ids) > 1)} {', '.join(map(str, ids))}"
    return [f"no Raft log was read on {stores}, whose replicas the cluster proved to be current"]


def _is_running(options: SourceOptions, is_cancelled: Callable[[], bool]) -> bool:
    return is_in_use(options.path)


def _owner(
    addresses: Mapping[int, str], options: SourceOptions, is_cancelled: Callable[[], bool]
) -> Owner | None:
    layout = locate(options.path, options.wal_dir, options.master_key)
    if layout.at_rest is not None:
        layout.at_rest.close()
    return find_owner(layout, addresses)
