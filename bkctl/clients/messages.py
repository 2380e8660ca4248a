"""Convert Regions between protobuf messages and bkctl's own types."""

from __future__ import annotations

from bkctl.codec.proto import kvrpcpb_pb2, metapb_pb2
from bkctl.errors import ClusterError
from bkctl.regions.region import ROLES, Peer, Region, RegionEpoch


def read_region(region: metapb_pb2.Region, leader: metapb_pb2.Peer | None = None) -> Region:
    """Convert a protobuf Region message to bkctl's Region type.

    Raise ClusterError if the Region's ID or key range is invalid.
    """
    if region.id == 0 or (region.end_key and region.start_key >= region.end_key):
        raise ClusterError(
            f"PD returned Region {region.id} with an invalid ID or key range",
            remedy="Check that --pd is the address of a PD server",
        )
    return Region(
        region.id,
        region.start_key,
        region.end_key,
        RegionEpoch(region.region_epoch.conf_ver, region.region_epoch.version),
        tuple(map(_read_peer, region.peers)),
        _read_peer(leader) if leader is not None and leader.id else None,
    )


def _read_peer(peer: metapb_pb2.Peer) -> Peer:
    role = ROLES[peer.role] if peer.role < len(ROLES) else ROLES[0]
    return Peer(peer.id, peer.store_id, role, peer.is_witness)


def context_of(region: Region, peer: Peer, api_version: int) -> kvrpcpb_pb2.Context:
    """Return the request context that addresses one peer of a Region at its current epoch."""
    context = kvrpcpb_pb2.Context(
        region_id=region.id,
        region_epoch=metapb_pb2.RegionEpoch(
            conf_ver=region.epoch.conf_ver, version=region.epoch.version
        ),
        peer=metapb_pb2.Peer(
            id=peer.id, store_id=peer.store_id, role=peer.role, is_witness=peer.is_witness
        ),
        request_source="external_bkctl",
    )
    # The field accepts the enum's number, although the stubs do not declare that.
    context.api_version = api_version  # type: ignore[assignment]
    return context
