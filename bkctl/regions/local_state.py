"""Reads a store's own Region records: RegionLocalState in the `raft` column family.

    key    01 03 | region id (8, BE) | 01
    value  protobuf RegionLocalState (bkctl/codec/proto/raft_serverpb.proto)

Source: kvproto, TiKV's components/keys. A store records its own Regions, but not their leaders.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import IntEnum

from msgspec import Struct

from bkctl.codec.proto import metapb_pb2, raft_serverpb_pb2
from bkctl.codec.proto.strict import parse
from bkctl.errors import CorruptionError, SourceError
from bkctl.keys import KeyRange
from bkctl.regions.region import ROLES, Peer, Region, RegionEpoch
from bkctl.regions.region_map import SkippedRegion

_KEY_PREFIX = b"\x01\x03"
_KEY_SUFFIX = b"\x01"
_ID_SIZE = 8
_KEY_SIZE = len(_KEY_PREFIX) + _ID_SIZE + len(_KEY_SUFFIX)


class PeerState(IntEnum):
    """The state of a store's peer of a Region (raft_serverpb.PeerState)."""

    NORMAL = 0
    APPLYING = 1
    TOMBSTONE = 2
    MERGING = 3
    UNAVAILABLE = 4


_WITHOUT_DATA = {
    PeerState.TOMBSTONE: "tombstone",
    PeerState.APPLYING: "applying a snapshot: its data is incomplete on this store",
    PeerState.UNAVAILABLE: "unavailable: waits for its data",
}


class LocalRegions(Struct, frozen=True):
    """The Regions that a store has records of, divided into those with and without usable data."""

    regions: list[Region]
    skipped: list[SkippedRegion]


def region_state_key(region_id: int) -> bytes:
    """Return the key of a Region's RegionLocalState in the `raft` column family."""
    return _KEY_PREFIX + region_id.to_bytes(_ID_SIZE, "big") + _KEY_SUFFIX


def parse_region_state_key(key: bytes) -> int | None:
    """Return the Region ID in a RegionLocalState key, or None for any other key."""
    if len(key) != _KEY_SIZE or not (key.startswith(_KEY_PREFIX) and key.endswith(_KEY_SUFFIX)):
        return None
    return int.from_bytes(key[len(_KEY_PREFIX) : -len(_KEY_SUFFIX)], "big")


def load_regions(records: Iterable[tuple[bytes, bytes]], store_id: int | None) -> LocalRegions:
    """Parse the Regions in the key-value pairs of a store's `raft` column family.

    Other keys are ignored. Tombstones, Regions with incomplete data (such as one that is applying a
    snapshot) and, if `store_id` is specified, witness replicas are listed as skipped. Leaders are
    unknown. Raise CorruptionError, naming the Region, for a corrupt record.
    """
    regions: list[Region] = []
    skipped: list[SkippedRegion] = []
    for key, value in records:
        region_id = parse_region_state_key(key)
        if region_id is None:
            continue
        state, region = parse_region_record(region_id, value)
        reason = _WITHOUT_DATA.get(state)
        peer = None if store_id is None else region.peer_on(store_id)
        if reason is None and peer is not None and peer.is_witness:
            reason = "witness: holds no data"
        if reason is None:
            regions.append(region)
        else:
            skipped.append(SkippedRegion(region_id, reason, (region.start_key, region.end_key)))
    return LocalRegions(regions, skipped)


class Flashback(Struct, frozen=True):
    """The encoded `keys` of a Region that a flashback is rewriting; `start_ts` is 0 if unknown."""

    keys: KeyRange
    start_ts: int


def find_flashbacks(records: Iterable[tuple[bytes, bytes]]) -> Iterator[Flashback]:
    """Yield the Regions that are in a flashback; raise CorruptionError for a corrupt record."""
    for key, value in records:
        # Parsing is slow, and such a record has the encoded field `is_in_flashback`.
        if b"\x38\x01" in value and parse_region_state_key(key) is not None:
            record = parse(raft_serverpb_pb2.RegionLocalState, value)
            region = record.region
            if region.is_in_flashback and record.state != raft_serverpb_pb2.Tombstone:
                yield Flashback(
                    KeyRange(region.start_key, region.end_key), region.flashback_start_ts
                )


def parse_region_record(region_id: int, value: bytes) -> tuple[PeerState, Region]:
    """Parse a Region's record; raise CorruptionError, naming the Region, if it is corrupt."""
    try:
        state, region = parse_region_local_state(value)
        if region.id != region_id:
            raise CorruptionError(
                f"a Region record describes Region {region.id}, but is stored under another "
                "Region's key, so the store's Region metadata is inconsistent"
            )
    except CorruptionError as e:
        raise corrupt_record_error(region_id, e) from None
    return state, region


def corrupt_record_error(region_id: int, error: CorruptionError) -> CorruptionError:
    """Return a CorruptionError that adds the Region ID and the record's key to `error`."""
    key = region_state_key(region_id).hex().upper()
    return CorruptionError(
        f"the store's record of Region {region_id} (raft column family, key {key}) is corrupt: "
        f"{error}"
    )


def parse_region_local_state(value: bytes) -> tuple[PeerState, Region]:
    """Parse a RegionLocalState.

    Raise CorruptionError for truncated or inconsistent data, and SourceError for a newer format.
    """
    record = parse(raft_serverpb_pb2.RegionLocalState, value)
    if not record.HasField("region"):
        raise CorruptionError("the Region's metadata (RegionLocalState) contains no Region")
    check_supported(record)
    return PeerState(record.state), _read_region(record.region)


def check_supported(record: raft_serverpb_pb2.RegionLocalState) -> None:
    """Raise SourceError if a Region's record has a peer state or a role of a newer TiKV."""
    _check_number(record.region, "peer state", record.state, len(PeerState))
    for peer in record.region.peers:
        _check_number(record.region, "peer role", peer.role, len(ROLES))


def _check_number(region: metapb_pb2.Region, what: str, number: int, count: int) -> None:
    if not 0 <= number < count:
        raise SourceError(
            f"the store's record of Region {region.id} cannot be read: {what} {number} is not "
            f"supported (bkctl supports 0 to {count - 1}); use a bkctl release that supports this "
            "version of TiKV"
        )


def encode_region_local_state(state: PeerState, region: Region) -> bytes:
    """Serialize a Region's RegionLocalState as TiKV does, without the leader and size estimates."""
    record = raft_serverpb_pb2.RegionLocalState()
    # The field accepts the enum's number, although the type stubs do not allow it.
    record.state = state.value  # type: ignore[assignment]
    record.region.id = region.id
    record.region.start_key = region.start_key
    record.region.end_key = region.end_key
    record.region.region_epoch.conf_ver = region.epoch.conf_ver
    record.region.region_epoch.version = region.epoch.version
    for peer in region.peers:
        record.region.peers.add(
            id=peer.id, store_id=peer.store_id, role=peer.role, is_witness=peer.is_witness
        )
    return record.SerializeToString(deterministic=True)


def _read_region(message: metapb_pb2.Region) -> Region:
    if message.id == 0:
        raise CorruptionError("the Region's metadata (RegionLocalState) has no ID")
    if message.end_key and message.start_key >= message.end_key:
        raise CorruptionError(
            "the Region's end_key is not after start_key, so its key range is invalid"
        )
    epoch = RegionEpoch(message.region_epoch.conf_ver, message.region_epoch.version)
    peers = tuple(_read_peer(peer) for peer in message.peers)
    return Region(message.id, message.start_key, message.end_key, epoch, peers)


def _read_peer(message: metapb_pb2.Peer) -> Peer:
    return Peer(message.id, message.store_id, ROLES[message.role], message.is_witness)
