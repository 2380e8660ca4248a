"""The stand-in's regions: where they begin, who has them, who leads; splits, merges and moves.

Bounds are keys as regions have them (memcomparable, or raw keys of a raw cluster), without `z`. A
region never changes: a change puts a new one in its place, so that whoever holds one can go on.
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
        """As requests and answers carry it."""
        role = metapb_pb2.PeerRole.Learner if self.is_learner else metapb_pb2.PeerRole.Voter
        return metapb_pb2.Peer(id=self.id, store_id=self.store_id, role=role)


@dataclass(frozen=True, slots=True)
class Region:
    """[start, end), an empty end being infinity; `leader` is one of `peers`."""

    id: int
    start: bytes
    end: bytes
    conf_ver: int
    version: int
    peers: tuple[Peer, ...]
    leader: Peer

    def has(self, key: bytes) -> bool:
        """Whether a key lies in it."""
        return self.start <= key and (not self.end or key < self.end)

    def peer_on(self, store_id: int) -> Peer | None:
        """Its replica on a store."""
        return next((peer for peer in self.peers if peer.store_id == store_id), None)

    @property
    def voters(self) -> list[Peer]:
        """The replicas that may lead it."""
        return [peer for peer in self.peers if not peer.is_learner]

    def message(self) -> metapb_pb2.Region:
        """As requests and answers carry it."""
        return metapb_pb2.Region(
            id=self.id,
            start_key=self.start,
            end_key=self.end,
            region_epoch=metapb_pb2.RegionEpoch(conf_ver=self.conf_ver, version=self.version),
            peers=[peer.message() for peer in self.peers],
        )


class Regions:
    """Regions in the order of their keys, without a gap; as they are, or once were."""

    def __init__(self, regions: Iterable[Region]) -> None:
        self._regions = list(regions)

    def __iter__(self) -> Iterator[Region]:
        return iter(tuple(self._regions))

    def __len__(self) -> int:
        return len(self._regions)

    def find(self, region_id: int) -> Region | None:
        """The region of an id, if it is still there."""
        return next((region for region in self._regions if region.id == region_id), None)

    def at(self, key: bytes) -> Region:
        """The region that a key lies in."""
        return self._regions[self._index(key)]

    def scan(self, start: bytes, end: bytes, limit: int) -> list[Region]:
        """Those that overlap [start, end), in order; no limit if it is not above 0."""
        found: list[Region] = []
        for region in self._regions[self._index(start) :]:
            if (end and region.start >= end) or (limit > 0 and len(found) >= limit):
                break
            found.append(region)
        return found

    def _index(self, key: bytes) -> int:
        return bisect_right(self._regions, key, key=lambda region: region.start) - 1


class RegionMap(Regions):
    """The regions as they are now; `earlier` has them as they were before the last few changes.

    Not safe among threads.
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
        """Have a store replicate all regions, without a say in them."""
        for region in self:
            learner = Peer(self.new_id(), store_id, is_learner=True)
            self.put(region, replace(region, peers=(*region.peers, learner)))
        self.earlier.clear()

    def new_id(self) -> int:
        """An id that nothing has yet."""
        self._next_id += 1
        return self._next_id

    def before(self, region: Region) -> Region | None:
        """The neighbour that ends where this one starts."""
        at = self._regions.index(region)
        return self._regions[at - 1] if at else None

    def split(self, region: Region, key: bytes) -> tuple[Region, Region]:
        """Cut a region at a key within it: the right part keeps the id, the left one is new."""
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
        """Put a region into the one behind it, if the same stores have both."""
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
        """Put another region of the same range in its place."""
        assert (old.id, old.start, old.end) == (new.id, new.start, new.end)
        self._change([old], [new])
        return new

    def _change(self, old: Sequence[Region], new: Sequence[Region]) -> None:
        self.earlier.append(Regions(self._regions))
        at = self._regions.index(old[0])
        self._regions[at : at + len(old)] = new
