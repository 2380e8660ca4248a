"""The fake cluster's Regions, with their peers and leaders, splits and merges.

Boundaries have no `z` prefix. They are memcomparable, except in a RawKV cluster with API V1. A
`Region` is immutable: a change replaces it, so callers can keep using the old object.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from bkctl.codec.proto import metapb_pb2


@dataclass(frozen=True, slots=True)
class Peer:
    """A region's replica on a store."""

    id: int
    store_id: int
    is_learner: bool = False

    def message(self) -> metapb_pb2.Peer:
        """Return the peer as a protobuf message."""
        role = metapb_pb2.PeerRole.Learner if self.is_learner else metapb_pb2.PeerRole.Voter
        return metapb_pb2.Peer(id=self.id, store_id=self.store_id, role=role)


@dataclass(frozen=True, slots=True)
class Region:
    """The Region [start, end), where an empty end is unbounded; `leader` is one of `peers`."""

    id: int
    start: bytes
    end: bytes
    conf_ver: int
    version: int
    peers: tuple[Peer, ...]
    leader: Peer

    def has(self, key: bytes) -> bool:
        """Return whether the Region contains `key`."""
        return self.start <= key and (not self.end or key < self.end)

    def peer_on(self, store_id: int) -> Peer | None:
        """Return the Region's peer on a store, or None."""
        return next((peer for peer in self.peers if peer.store_id == store_id), None)

    @property
    def voters(self) -> list[Peer]:
        """The peers that can become the leader."""
        return [peer for peer in self.peers if not peer.is_learner]

    def message(self) -> metapb_pb2.Region:
        """Return the Region as a protobuf message."""
        return metapb_pb2.Region(
            id=self.id,
            start_key=self.start,
            end_key=self.end,
            region_epoch=metapb_pb2.RegionEpoch(conf_ver=self.conf_ver, version=self.version),
            peers=[peer.message() for peer in self.peers],
        )


class Regions:
    """A current or earlier list of Regions, in key order and without gaps."""

    def __init__(self, regions: Iterable[Region]) -> None:
        self._regions = list(regions)
        self._by_id = None

    def __iter__(self) -> Iterator[Region]:
        return iter(tuple(self._regions))

    def __len__(self) -> int:
        return len(self._regions)

    def find(self, region_id: int) -> Region | None:
        """Return the Region with this ID, or None."""
        if self._by_id is None:
            self._by_id = {region.id: region for region in self._regions}
        return self._by_id.get(region_id)

    def at(self, key: bytes) -> Region:
        """Return the Region that contains `key`."""
        return self._regions[self._index(key)]

    def scan(self, start: bytes, end: bytes, limit: int) -> list[Region]:
        """Return the Regions that overlap [start, end) in order; at most `limit`, if positive."""
        found: list[Region] = []
        for region in map(self._regions.__getitem__, range(self._index(start), len(self))):
            if (end and region.start >= end) or (limit > 0 and len(found) >= limit):
                break
            found.append(region)
        return found

    def _index(self, key: bytes) -> int:
        return bisect_right(self._regions, key, key=lambda region: region.start) - 1


class RegionMap(Regions):
    """The current Regions; `earlier` has their states before the last few changes.

    This class is not thread-safe.
    """

    def __init__(self, bounds: Sequence[bytes], stores: Sequence[int], replicas: int) -> None:
        super().__init__(())
        self._next_id = 1000
        self.earlier: deque[Regions] = deque(maxlen=4)
        edges = [b"", *sorted(set(bounds) - {b""}), b""]
        for at, (start, end) in enumerate(pairwise(edges)):
            held = [stores[(at + step) % len(stores)] for step in range(replicas)]
            peers = tuple(Peer(self.new_id(), store_id) for store_id in held)
            self._regions.append(Region(self.new_id(), start, end, 1, 1, peers, peers[0]))

    def add_learners(self, store_id: int) -> None:
        """Add a learner on the store to every Region."""
        for region in self:
            learner = Peer(self.new_id(), store_id, is_learner=True)
            self.put(region, replace(region, peers=(*region.peers, learner)))
        self.earlier.clear()

    def new_id(self) -> int:
        """Return an unused Region or peer ID."""
        self._next_id += 1
        return self._next_id

    def before(self, region: Region) -> Region | None:
        """Return the Region that ends where `region` starts, or None."""
        at = self._regions.index(region)
        return self._regions[at - 1] if at else None

    def split(self, region: Region, key: bytes) -> tuple[Region, Region]:
        """Split a Region at `key`, and return both halves; the right half keeps the ID."""
        assert region.has(key)
        assert key > region.start
        version = region.version + 1
        peers = tuple(replace(peer, id=self.new_id()) for peer in region.peers)
        led = next(peer for peer in peers if peer.store_id == region.leader.store_id)
        left = replace(region, id=self.new_id(), end=key, version=version, peers=peers, leader=led)
        right = replace(region, start=key, version=version)
        self._change([region], [left, right])
        return left, right

    def merge(self, source: Region) -> Region | None:
        """Merge a Region into the next one on the same stores; return the result, or None."""
        target = self.at(source.end) if source.end else source
        if {peer.store_id for peer in source.peers} != {peer.store_id for peer in target.peers}:
            return None
        if target == source:
            return None
        version = max(source.version + 1, target.version) + 1
        merged = replace(target, start=source.start, version=version)
        self._change([source, target], [merged])
        return merged

    def put(self, old: Region, new: Region) -> Region:
        """Replace a Region with one that has the same ID and key range, and return `new`."""
        assert (old.id, old.start, old.end) == (new.id, new.start, new.end)
        self._change([old], [new])
        return new

    def _change(self, old: Sequence[Region], new: Sequence[Region]) -> None:
        if len(self) < 1000:  # Large clusters have no faults, which need these copies.
            self.earlier.append(Regions(self._regions))
        if self._by_id is not None:
            for region in old:
                del self._by_id[region.id]
            self._by_id.update((region.id, region) for region in new)
        at = self._index(old[0].start)
        self._regions[at : at + len(old)] = new
