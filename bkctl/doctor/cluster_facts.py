"""Collect what one store knows about its cluster: the IDs in use, the other stores, and PD."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.regions.local_state import parse_region_record, parse_region_state_key

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.store.datadir.tikv_config import TikvConfig


class ClusterFacts(Struct, frozen=True):
    """The cluster as one store has recorded it.

    - `highest_id`: the highest Region, peer or store ID in the store's records, including
      tombstones, and in its unapplied Raft entries. It is 0 if the store has no Region record.
    - `voters`: the IDs of the stores with voters of this store's Regions.
    - `pd_endpoints`, `tls_files`: as in `TikvConfig`.
    """

    highest_id: int = 0
    voters: frozenset[int] = frozenset()
    pd_endpoints: tuple[str, ...] = ()
    tls_files: tuple[str, ...] = ()


def cluster_facts(source: OpenStore, config: TikvConfig | None) -> ClusterFacts:
    """Return the facts in an open store, and in the configuration that its TiKV has saved."""
    highest = max(_region_and_peer_ids(source), default=0)
    return ClusterFacts(
        highest and max(highest, source.ident.store_id),
        frozenset(
            store_id
            for status in source.replica_statuses
            if not status.is_gone
            for store_id in (*status.voters, *status.outgoing)
        ),
        () if config is None else config.pd_endpoints,
        () if config is None else config.tls_files,
    )


def _region_and_peer_ids(source: OpenStore) -> Iterator[int]:
    for status in source.replica_statuses:
        yield from (status.region_id, status.unapplied_id, *(status.merge_target or ())[:1])
        for pair in status.peer_ids:
            yield from pair
    if source.replica_statuses or not source.has_region_records():
        return
    for key, value in source.region_records():  # The store is read without its Raft log.
        if (region_id := parse_region_state_key(key)) is not None:
            yield region_id
            for peer in parse_region_record(region_id, value)[1].peers:
                yield from (peer.id, peer.store_id)
