"""Checks a backup plan against the store's own Region records, as TiKV does for each request.

A Region map is only as current as the last heartbeats that PD received. A range must not be read
from a store that has a different Region there, an older or newer epoch, or no replica with data.
The error kinds are TiKV's, and follow the rules of its `check_region_epoch` and its peers: for
reads, only the epoch's version is compared.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.regions.local_state import PeerState, parse_region_record, parse_region_state_key
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import NO_EPOCH, Region

REGION_NOT_FOUND, EPOCH_NOT_MATCH, NOT_LEADER = "region_not_found", "epoch_not_match", "not_leader"

_STATES = {
    PeerState.APPLYING: "is applying a snapshot, so its data is incomplete",
    PeerState.UNAVAILABLE: "is unavailable and is waiting for its data",
}


class Mismatch(Struct, frozen=True):
    """A key range that must not be backed up, because the Region map and the store disagree on it.

    For example, the store's record of the Region has a different epoch than the map. `kind` is the
    error category, one of `bkctl.errors.KINDS`.
    """

    backup_range: BackupRange
    kind: str
    message: str


def find_mismatches(
    ranges: Sequence[BackupRange], records: Iterable[tuple[bytes, bytes]], store_id: int | None
) -> list[Mismatch]:
    """Return the planned ranges whose Region contradicts the store's own records, in key order.

    `records` are the key-value pairs of the store's `raft` column family. A store without any
    Region record has no mismatches. `store_id` is None if it is unknown.
    """
    unchecked: dict[int, list[BackupRange]] = {}
    for brange in ranges:
        unchecked.setdefault(brange.region.id, []).append(brange)
    found: list[Mismatch] = []
    has_records = False
    for key, value in records:
        region_id = parse_region_state_key(key)
        if region_id is None:
            continue
        has_records = True
        planned = unchecked.pop(region_id, None)
        if planned is not None and (
            problem := find_contradiction(planned[0].region, value, store_id)
        ):
            found += (Mismatch(brange, *problem) for brange in planned)
    if has_records:
        message = "this store has no such Region; fetch the Region map again from PD"
        for missing in unchecked.values():
            found += (Mismatch(brange, REGION_NOT_FOUND, message) for brange in missing)
    return sorted(found, key=lambda mismatch: mismatch.backup_range.start_key)


def find_contradiction(
    expected: Region, value: bytes, store_id: int | None
) -> tuple[str, str] | None:
    """Check that a store's own record of a Region agrees with the Region map.

    `expected` is the Region in the map, and `value` is the store's serialized RegionLocalState.
    Return None if the Region can be read from this store. Otherwise, return (error kind, message).
    """
    try:
        state, own = parse_region_record(expected.id, value)
    except CorruptionError as e:
        return CorruptionError.kind, str(e)
    advice = "fetch the Region map again from PD"
    if state is PeerState.TOMBSTONE:
        return REGION_NOT_FOUND, f"this store has removed its replica of the Region; {advice}"
    if expected.epoch != NO_EPOCH and own.epoch.version != expected.epoch.version:
        return EPOCH_NOT_MATCH, (
            f"the Region map has epoch {expected.epoch}, but this store has epoch {own.epoch}; "
            f"{advice}"
        )
    if (own.start_key, own.end_key) != (expected.start_key, expected.end_key):
        return (
            EPOCH_NOT_MATCH,
            f"the Region's key range differs between the Region map and this store; {advice}",
        )
    if state in _STATES:
        return NOT_LEADER, f"this store's replica {_STATES[state]}; back up the leader's store"
    peer = None if store_id is None else own.peer_on(store_id)
    if store_id is not None and own.peers and (peer is None or peer.role == "Learner"):
        what = "no replica" if peer is None else "only a learner"
        return NOT_LEADER, f"this store is not the leader: it has {what} of the Region; {advice}"
    if peer is not None and peer.is_witness:
        return NOT_LEADER, f"this store's replica is a witness, which holds no data; {advice}"
    return None


def learners(ranges: Iterable[BackupRange], store_id: int | None) -> list[int]:
    """Return the IDs of the planned Regions in which the store is a learner, which may lag."""
    if store_id is None:
        return []
    found: dict[int, None] = {}
    for brange in ranges:
        peer = brange.region.peer_on(store_id)
        if peer is not None and peer.role == "Learner":
            found[brange.region.id] = None
    return list(found)
