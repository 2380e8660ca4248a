"""Name the stores of a cluster that a backup did not read, or whose TiKV was stopped."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bkctl.raft.replica_choice import Choice
    from bkctl.raft.stores import Stores


def describe_absent_stores(choices: Mapping[int, Choice], read: Collection[int]) -> tuple[str, ...]:
    """Return a note that names the stores that have voters but were not read, if there are any.

    `choices` has the selected replica by Region ID. `read` has the IDs of the stores read.
    """
    absent = sorted(
        {
            store_id
            for choice in choices.values()
            if choice.config.state != "tombstone"
            for store_id in (*choice.config.voters, *choice.config.outgoing)
            if store_id not in read
        }
    )
    if not absent:
        return ()
    names = ", ".join(map(str, absent))
    subject = f"store {names} was" if len(absent) == 1 else f"stores {names} were"
    return (f"{subject} not read, so the backup uses only the replicas on the other stores",)


def describe_stopped_stores(is_live: Mapping[int, bool]) -> tuple[str, ...]:
    """Return a warning for each stopped store, unless all stores are stopped.

    `is_live` maps each store ID to whether its TiKV is running.
    """
    if not any(is_live.values()):
        return ()
    return tuple(
        f"TiKV is not running on store {store_id}, although it runs on other stores of the cluster"
        for store_id in sorted(is_live)
        if not is_live[store_id]
    )


def absent_store_notes(stores: Stores) -> tuple[str, ...]:
    """Return a note on the cluster's stores that were not opened; none for a single store."""
    if stores.choices is None or len(stores.sources) == 1:
        return ()
    return describe_absent_stores(stores.choices, {each.ident.store_id for each in stores.sources})
