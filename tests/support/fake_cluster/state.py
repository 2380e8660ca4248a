"""The state that the fake servers share: Regions, stores, the clock and findings.

Callers hold `State.lock` for each operation that must be atomic.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path

from bkctl.codec.proto import errorpb_pb2, kvrpcpb_pb2, metapb_pb2, raft_serverpb_pb2
from tests.support.fake_cluster.data import Change, FileFacts, FileReader, StoreData
from tests.support.fake_cluster.faults import Fault, Faults
from tests.support.fake_cluster.records import decode_key, encode_key
from tests.support.fake_cluster.regions import Peer, Region, RegionMap

LOGICAL_BITS = 18
_TERM = 5


class Refused(Exception):
    """A rejected request; `error` is the Region error for the response."""

    def __init__(self, message: str, **why: object) -> None:
        super().__init__(message)
        self.error = errorpb_pb2.Error(message=message, **why)  # type: ignore[arg-type]


@dataclass(frozen=True, slots=True)
class Uploaded:
    """An SST file that waits in a store to be ingested."""

    path: Path
    facts: FileFacts


@dataclass(slots=True)
class Store:
    """A fake store. `uploads` is keyed by the fields of TiKV's name for an uploaded file.

    A TiFlash store has only learners, and accepts files only at its `peer_address`.
    """

    id: int
    data: StoreData
    is_tiflash: bool = False
    address: str = ""
    peer_address: str = ""
    is_importing: bool = False
    is_running: bool = False
    state_name: str = "Up"
    uploads: dict[tuple[str, int, int, int, str], Uploaded] = field(default_factory=dict)


class State:
    """The Regions, stores and clock of a fake cluster."""

    def __init__(
        self,
        regions: RegionMap,
        stores: Iterable[Store],
        files: FileReader,
        faults: Faults,
        is_raw: bool,
        api: int,
        version: str,
        has_raft: bool = False,
    ) -> None:
        self.lock = threading.RLock()
        self.regions = regions
        self.stores = {store.id: store for store in stores}
        self.files = files
        self.faults = faults
        self.is_raw = is_raw
        self.api_version = api
        self.version = version
        self.findings: list[str] = []
        self.split_keys: list[bytes] = []
        self.clock_ms = 0
        self.applied = 5
        self.has_raft = has_raft
        self.cut_off: set[int] = set()
        self.asked_regions: list[int] = []
        self.checksum_requests = []
        self.largest_answer = 0
        self._last_ts = 0
        for region in regions:
            self.record(region)

    def is_before(self, *release: int) -> bool:
        """Return whether the cluster's version is older than `release`, such as (6, 5, 3)."""
        return tuple(map(int, self.version.partition("-")[0].split("."))) < release

    def now(self, count: int = 1) -> int:
        """Allocate `count` timestamps at the system time plus `clock_ms`, and return the last."""
        with self.lock:
            physical = time.time_ns() // 1_000_000 + self.clock_ms
            self._last_ts = max(self._last_ts, physical << LOGICAL_BITS) + count
            return self._last_ts

    def region_for(self, store: Store, context: kvrpcpb_pb2.Context) -> Region:
        """Return a request's Region; raise Refused if its store, leader, peer or epoch is wrong."""
        if context.peer.store_id != store.id:
            mismatch = errorpb_pb2.StoreNotMatch(
                request_store_id=context.peer.store_id, actual_store_id=store.id
            )
            raise Refused("store not match", store_not_match=mismatch)
        region = self.regions.find(context.region_id)
        peer = region.peer_on(store.id) if region else None
        if region is None or peer is None:
            missing = errorpb_pb2.RegionNotFound(region_id=context.region_id)
            raise Refused(f"region {context.region_id} not found", region_not_found=missing)
        if context.peer.id != peer.id:
            other = errorpb_pb2.MismatchPeerId(
                request_peer_id=context.peer.id, store_peer_id=peer.id
            )
            raise Refused("mismatch peer id", mismatch_peer_id=other)
        if 0 < context.term < _TERM - 1 and self._is_initialized(region, store):
            raise Refused("stale command", stale_command=errorpb_pb2.StaleCommand())
        if region.leader.store_id != store.id:
            leader = errorpb_pb2.NotLeader(region_id=region.id, leader=region.leader.message())
            raise Refused("not leader", not_leader=leader)
        if context.region_epoch.version != region.version:
            raise self.stale(region)
        return region

    def _is_initialized(self, region: Region, store: Store) -> bool:
        return not self.has_raft or store.data.get("raft", state_key(region.id)) is not None

    def stale(self, region: Region) -> Refused:
        """Return an EpochNotMatch error that lists the Region and its left neighbour."""
        before = self.regions.before(region)
        known = [region] if before is None else [region, before]
        epochs = errorpb_pb2.EpochNotMatch(current_regions=[known.message() for known in known])
        return Refused("epoch not match", epoch_not_match=epochs)

    def check_key(self, key: bytes, region: Region, is_end: bool = False) -> None:
        """Raise Refused if an encoded key is outside a Region; `is_end` allows its end key."""
        if region.has(key) or (is_end and key == region.end):
            return
        outside = errorpb_pb2.KeyNotInRegion(
            key=key, region_id=region.id, start_key=region.start, end_key=region.end
        )
        raise Refused("key not in region", key_not_in_region=outside)

    def bound(self, raw_key: bytes) -> bytes:
        """Return a key in the encoding of this cluster's Region boundaries."""
        return raw_key if self.is_raw and self.api_version < 2 else encode_key(raw_key)

    def write(self, region: Region, changes: list[Change]) -> None:
        """Apply a command to a Region's replicas, except on the stores that are `cut_off`."""
        self.applied += 1
        if self.has_raft:
            changes = [*changes, apply_record(region.id, self.applied)]
        for peer in region.peers:
            if peer.store_id not in self.cut_off:
                self.stores[peer.store_id].data.write(changes)

    def current_data(self, region: Region) -> StoreData:
        """Return the leader's data, or if it was `cut_off`, that of the peer that would lead."""

        def applied(data: StoreData) -> int:
            record = data.get("raft", apply_record(region.id, 0).key) or b""
            return raft_serverpb_pb2.RaftApplyState.FromString(record).applied_index

        peers = region.leader, *region.voters
        return max((self.stores[each.store_id].data for each in peers), key=applied)

    def change(self, region: Region, drawn: frozenset[Fault]) -> None:
        """Split, merge or move a Region as the faults in `drawn` require, if possible."""
        if drawn & {Fault.SPLIT, Fault.LATE_SPLIT}:
            inside = [key for key in self.split_keys if region.start < key and region.has(key)]
            if inside:
                self.split(region, self.faults.random.choice(inside))
                region = self.regions.find(region.id) or region
        if Fault.MERGE in drawn:
            self.merge(region)
        elif Fault.MOVE_LEADER in drawn:
            voters = [peer for peer in region.voters if peer != region.leader]
            if voters:
                self.lead(region, self.faults.random.choice(voters).store_id)
        elif drawn & {Fault.MOVE_PEER, Fault.LATE_MOVE}:
            self.move_peer(region)

    def split(self, region: Region, key: bytes) -> Region:
        """Split a Region at `key`, and return the new Region, which is the left half."""
        left, right = self.regions.split(region, key)
        self.record(left)
        self.record(right)
        return left

    def merge(self, region: Region) -> None:
        """Merge a region into the next, if their replicas are on the same stores."""
        merged = self.regions.merge(region)
        if merged:
            for peer in region.peers:
                gone = Change("raft", state_key(region.id), None)
                self.stores[peer.store_id].data.write([gone])
            self.record(merged)

    def lead(self, region: Region, store_id: int) -> Region:
        """Transfer a Region's leadership to a store, and return the changed Region."""
        peer = region.peer_on(store_id)
        assert peer is not None
        return self.regions.put(region, replace(region, leader=peer))

    def move_peer(self, region: Region) -> Region:
        """Move a replica and its records to a store that has none, or else raise the epoch."""
        free = [store_id for store_id in self.stores if region.peer_on(store_id) is None]
        if not free:
            moved = self.regions.put(region, replace(region, conf_ver=region.conf_ver + 2))
            self.record(moved)
            return moved
        old = next((peer for peer in region.voters if peer != region.leader), region.leader)
        new = Peer(self.regions.new_id(), self.faults.random.choice(free))
        source, target = self.stores[region.leader.store_id], self.stores[new.store_id]
        start, end = b"z" + region.start, b"z" + region.end if region.end else b"{"
        for family in ("default", "lock", "write"):
            stale = [Change(family, key, None) for key, _ in target.data.scan(family, start, end)]
            copied = [Change(family, *item) for item in source.data.scan(family, start, end)]
            target.data.write(stale + copied)
        peers = tuple(new if peer == old else peer for peer in region.peers)
        leader = new if region.leader == old else region.leader
        changed = replace(region, peers=peers, leader=leader, conf_ver=region.conf_ver + 2)
        self.regions.put(region, changed)
        self.stores[old.store_id].data.write([Change("raft", state_key(region.id), None)])
        self.record(changed)
        return changed

    def record(self, region: Region) -> None:
        """Write a Region's RegionLocalState to each of its stores, as TiKV does."""
        state = raft_serverpb_pb2.RegionLocalState(region=region.message())
        record = Change("raft", state_key(region.id), state.SerializeToString())
        self.write(region, [record])

    def may_split_at(self, data_key: bytes) -> None:
        """Record a data key at which an injected fault may split a Region."""
        if self.is_raw and self.api_version < 2:
            self.split_keys.append(data_key[1:])
        else:
            self.split_keys.append(encode_key(decode_key(data_key[1:])[0]))


def epoch_of(meta: metapb_pb2.RegionEpoch) -> tuple[int, int]:
    """Return an epoch as (conf_ver, version)."""
    return meta.conf_ver, meta.version


def state_key(region_id: int) -> bytes:
    return b"\x01\x03" + region_id.to_bytes(8, "big") + b"\x01"


def apply_key(region_id: int) -> bytes:
    return b"\x01\x02" + region_id.to_bytes(8, "big") + b"\x03"


def apply_record(region_id: int, index: int) -> Change:
    """Return the RaftApplyState of a replica that has applied and truncated its log to `index`."""
    state = raft_serverpb_pb2.RaftApplyState(applied_index=index, commit_index=index, commit_term=5)
    state.truncated_state.index, state.truncated_state.term = index, 5
    return Change("raft", apply_key(region_id), state.SerializeToString())
