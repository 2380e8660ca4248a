"""Refuse a copy of a store that is taken for the store of a running cluster.

A clone, such as a staging cluster made from disk snapshots, has the same cluster, store and peer
IDs, and can reach the same Raft indexes with other writes. These checks need no access to TiKV's
process, so they work in a container.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from bkctl.errors import UsageError
from bkctl.store.datadir.tikv_config import read_tikv_config

if TYPE_CHECKING:
    from pathlib import Path

    from bkctl.clients.replica_positions import ReplicaPosition
    from bkctl.raft.open_store import OpenStore
    from bkctl.raft.raft_apply.replica_status import ReplicaStatus
    from bkctl.store.open_store import Source

_MOST_ASKED_AGAIN = 256


def advertised_address(db_dir: Path) -> str:
    """Return the address that the TiKV of a directory has registered in PD, or "" if unknown."""
    config = read_tikv_config(db_dir, [])
    return "" if config is None else config.address


def refuse_copy(
    source: OpenStore,
    address: str,
    before: Mapping[int, ReplicaPosition],
    ask: Callable[[list[int]], Mapping[int, ReplicaPosition]],
) -> None:
    """Raise UsageError unless the snapshot `source` fits the running store at `address`.

    A snapshot is between the positions that the store reported `before` it, and those that `ask`
    returns afterwards. A stopped copy may be older, because it never counts as running.
    """
    if source.is_live and (own := source.run_on_host(_address)) not in ("", address):
        raise _copy_error(source, address, f"its TiKV has the address {own!a}")
    store_id = source.ident.store_id
    ahead = []
    for status in source.replica_statuses:
        earlier = before.get(status.region_id)
        if earlier is None or not status.has_data or status.peer_on(store_id) != earlier.peer_id:
            continue
        if source.is_live and status.applied_to < earlier.applied and not status.trouble:
            raise _copy_error(source, address, f"it lacks writes to Region {status.region_id}")
        if _is_ahead(status, earlier):
            ahead.append(status)
    del ahead[_MOST_ASKED_AGAIN:]
    # A write is in the WAL a moment before the store reports it, hence the second question.
    for _ in range(2):
        later = ask([each.region_id for each in ahead]) if ahead else {}
        ahead = [e for e in ahead if e.region_id in later and _is_ahead(e, later[e.region_id])]
    if ahead:
        raise _copy_error(source, address, f"it has other writes to Region {ahead[0].region_id}")


def _is_ahead(status: ReplicaStatus, position: ReplicaPosition) -> bool:
    # A split that bkctl has replayed from the Raft log may be unapplied in the store.
    has_later_epoch = status.version > position.version and not status.entries
    return has_later_epoch or status.applied > position.last_index


def _address(source: Source) -> str:
    return advertised_address(source.path)


def _copy_error(source: OpenStore, address: str, evidence: str) -> UsageError:
    return UsageError(
        f"{source.path} is a copy of store {source.ident.store_id} at {address}, and not that "
        f"store itself: {evidence}. Specify the store's own directory, or read the copy without "
        "this cluster's PD"
    )
