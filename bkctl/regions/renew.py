"""Updates a stale Region map from a store's own records, where these prove what happened.

The map says which Regions the store led. If such a Region has split since, the store has records of
the new Regions, and initially leads them: the split is an entry in the Region's Raft log, and its
leader campaigns in the new Regions at once. If two such Regions have merged, the store has the
record of the target Region, which absorbed the other through its own Raft log. These records can
therefore replace the map's Regions, covering exactly the same keys.

All of the following must hold; otherwise the Region stays as in the map, and is rejected later:

- Every Region of the map that overlaps a record is led by this store, is contradicted by the
  records, and has an older epoch version. Together they cover the record without a gap.
- The Regions are replaced completely: there are records for all of their keys.
- No peer was added, removed or changed since (conf_ver and stores), as that can move the leader.
- A Region that is not in the map has split off one that is. If a third Region had absorbed these
  keys first, its leader would lead it; the store then has a tombstone of the merged Region.

Source: TiKV's fsm/apply.rs (exec_batch_split, exec_prepare_merge, exec_commit_merge) and
fsm/peer.rs (on_ready_split_region).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from msgspec import Struct, structs

from bkctl.errors import CorruptionError
from bkctl.regions.check import find_contradiction
from bkctl.regions.local_state import PeerState, parse_region_record, parse_region_state_key
from bkctl.regions.region import Region
from bkctl.regions.region_map import RegionMap, is_before_end


class Renewed(Struct, frozen=True):
    """A Region map that was updated from a store's own Region metadata.

    `replaced` are the outdated Regions that were removed, and `taken` are the store's Regions that
    replace them.
    """

    region_map: RegionMap
    replaced: tuple[Region, ...] = ()
    taken: tuple[Region, ...] = ()


def renew(region_map: RegionMap, records: Iterable[tuple[bytes, bytes]], store_id: int) -> Renewed:
    """Update stale Regions in a Region map from the store's own Region records.

    Only Regions that the store leads are updated, and only where that is safe. `records` are the
    key-value pairs of the store's `raft` column family, after Raft log replay. If any record is
    corrupt, the map is returned unchanged.
    """
    values = {
        region_id: value
        for key, value in records
        if (region_id := parse_region_state_key(key)) is not None
    }
    old = {
        region.id: region
        for region in region_map.regions
        if region.leader is not None
        and region.leader.store_id == store_id
        and _is_contradicted(region, values.get(region.id), store_id)
    }
    if not old:
        return Renewed(region_map)
    try:
        states = [parse_region_record(region_id, value) for region_id, value in values.items()]
    except CorruptionError:
        return Renewed(region_map)  # the Region check reports the corrupt record, if it runs
    own = RegionMap.build(_normal_voter_regions(states, store_id), "store")
    if own.dropped:
        return Renewed(region_map)
    tombstones = [region for state, region in states if state is PeerState.TOMBSTONE]
    usable: dict[int, tuple[Region, list[Region]]] = {}
    for record in own.regions:
        mapped = list(region_map.within(record.start_key, record.end_key))
        if _results_from_splits_and_merges(record, mapped, old, tombstones):
            usable[record.id] = record, mapped
    _drop_partial_replacements(old, usable)
    if not usable:
        return Renewed(region_map)
    kept = [region for region in region_map.regions if region.id not in old]
    taken = [
        structs.replace(record, leader=record.peer_on(store_id)) for record, _ in usable.values()
    ]
    renewed = RegionMap.build([*kept, *taken], region_map.origin)
    if renewed.dropped:
        # The map has the same ID for another key range, so neither entry can be trusted.
        return Renewed(region_map)
    renewed = replace(renewed, dropped=region_map.dropped)
    return Renewed(renewed, tuple(old.values()), tuple(taken))


def _is_contradicted(region: Region, value: bytes | None, store_id: int) -> bool:
    return value is None or find_contradiction(region, value, store_id) is not None


def _normal_voter_regions(
    states: Iterable[tuple[PeerState, Region]], store_id: int
) -> Iterable[Region]:
    """Yield the Regions in which this store is a voter with complete data, and not merging."""
    for state, region in states:
        peer = region.peer_on(store_id)
        is_voter = peer is not None and peer.role == "Voter" and not peer.is_witness
        if state is PeerState.NORMAL and is_voter:
            yield region


def _results_from_splits_and_merges(
    record: Region,
    mapped: Sequence[Region],
    old: Mapping[int, Region],
    tombstones: Sequence[Region],
) -> bool:
    """Return whether a store's newer record of a Region can safely replace Region map entries.

    It can if, since the map was made, the Regions were only split or merged, and the map lists this
    store as the leader of all of them.

    - `record`: the Region as the store records it.
    - `mapped`: the Regions in the map that overlap `record`.
    - `old`: by ID, the outdated Regions in the map whose leader is on this store.
    - `tombstones`: the Regions whose replicas the store has removed.
    """
    if not mapped or any(each.id not in old for each in mapped):
        return False
    if any(each.epoch.version >= record.epoch.version for each in mapped):
        return False
    if RegionMap(tuple(mapped)).gaps(record.start_key, record.end_key):
        return False
    same = [each for each in mapped if each.id == record.id]
    if any(each.epoch.conf_ver != record.epoch.conf_ver for each in same or mapped):
        return False
    if any(_stores(each) not in ((), _stores(record)) for each in mapped):
        return False
    oldest = min(each.epoch.version for each in mapped)
    return bool(same) or not any(
        each.epoch.version > oldest and _overlap(each, record) for each in tombstones
    )


def _overlap(one: Region, other: Region) -> bool:
    return is_before_end(one.start_key, other.end_key) and is_before_end(
        other.start_key, one.end_key
    )


def _stores(region: Region) -> tuple[tuple[int, str], ...]:
    return tuple(sorted((peer.store_id, peer.role) for peer in region.peers))


def _drop_partial_replacements(
    old: dict[int, Region], usable: dict[int, tuple[Region, list[Region]]]
) -> None:
    """Cancel the Region map updates that would leave some keys without a Region.

    `old` has the map's outdated Regions, and `usable` has the store's newer Regions that are to
    replace them. If the newer Regions cover only part of an outdated Region, remove that Region
    from `old` and its replacements from `usable`.
    """
    has_shrunk = True
    while has_shrunk:
        ordered = sorted((record for record, _ in usable.values()), key=lambda e: e.start_key)
        records = RegionMap(tuple(ordered))
        lost = [each for each in old.values() if records.gaps(each.start_key, each.end_key)]
        for region in lost:
            del old[region.id]
        lost_too = [
            record_id
            for record_id, (_, mapped) in usable.items()
            if any(each.id not in old for each in mapped)
        ]
        for record_id in lost_too:
            del usable[record_id]
        has_shrunk = bool(lost_too)
