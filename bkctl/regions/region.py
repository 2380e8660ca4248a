"""Defines a Region, the key range of one Raft group, as PD and the stores describe it.

There may be millions of Regions, and msgspec creates them in a quarter of the time of dataclasses.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import overload

import msgspec

ROLES = ("Voter", "Learner", "IncomingVoter", "DemotingVoter")
"""The names of peer roles, indexed by their numbers in metapb.PeerRole."""


class Peer(msgspec.Struct, frozen=True, order=True, gc=False):
    """A region's replica on a store; a witness votes but holds no data."""

    id: int
    store_id: int
    role: str = "Voter"
    is_witness: bool = False


class Peers(Sequence[Peer]):
    """A compact, read-only sequence of a Region's peers, stored as packed bytes.

    It creates `Peer` objects on demand, and compares equal to a tuple of the same peers. A million
    Regions have three million peers, few of which are ever used. Packing them takes a quarter of
    the memory and of the construction time.
    """

    __slots__ = ("_packed",)

    ENTRY = struct.Struct("<QQB")
    """id | store id | the role's number, 0x80 for a witness"""
    WITNESS = 0x80

    def __init__(self, packed: bytes) -> None:
        """Create the sequence from `packed`, which holds each peer's ID, store ID and flags byte.

        The class attribute `ENTRY` defines the binary layout of one peer.
        """
        self._packed = packed

    @classmethod
    def of(cls, peers: Iterable[Peer]) -> Peers:
        """Pack a Region's `Peer` objects into a compact `Peers` sequence."""
        return cls(
            b"".join(
                cls.ENTRY.pack(
                    peer.id,
                    peer.store_id,
                    ROLES.index(peer.role) | (cls.WITNESS if peer.is_witness else 0),
                )
                for peer in peers
            )
        )

    @classmethod
    def peer_of(cls, peer_id: int, store_id: int, flags: int) -> Peer:
        """Create a Peer from packed fields; `flags` holds the role's number and the witness bit."""
        return Peer(peer_id, store_id, ROLES[flags & ~cls.WITNESS], flags & cls.WITNESS != 0)

    def __iter__(self) -> Iterator[Peer]:
        for fields in self.ENTRY.iter_unpack(self._packed):
            yield self.peer_of(*fields)

    def __len__(self) -> int:
        return len(self._packed) // self.ENTRY.size

    @overload
    def __getitem__(self, index: int) -> Peer: ...
    @overload
    def __getitem__(self, index: slice) -> tuple[Peer, ...]: ...
    def __getitem__(self, index: int | slice) -> Peer | tuple[Peer, ...]:
        return tuple(self)[index]

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Peers):
            return self._packed == other._packed
        return tuple(self) == other if isinstance(other, tuple) else NotImplemented

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __repr__(self) -> str:
        return repr(tuple(self))


class RegionEpoch(msgspec.Struct, frozen=True, gc=False):
    """A Region's epoch: `conf_ver` counts membership changes, and `version` splits and merges."""

    conf_ver: int
    version: int

    def __str__(self) -> str:
        return f"version {self.version}, conf_ver {self.conf_ver}"


NO_EPOCH = RegionEpoch(0, 0)
"""The epoch of a Region in a hand-written map. TiKV's versions start at 1."""


class Region(msgspec.Struct, frozen=True, gc=False):
    """A Region as listed in a Region map.

    It covers [`start_key`, `end_key`); an empty end key means unbounded. Both are encoded keys
    without the `z` prefix: memcomparable in a transactional store, unencoded in a RawKV API V1
    store. `leader` is None if unknown. `approximate_size` is in MiB, as in PD's JSON.
    """

    id: int
    start_key: bytes
    end_key: bytes
    epoch: RegionEpoch
    peers: Sequence[Peer] = ()
    leader: Peer | None = None
    approximate_size: int | None = None
    approximate_keys: int | None = None

    def peer_on(self, store_id: int) -> Peer | None:
        """Return this Region's peer on a store, or None."""
        return next((peer for peer in self.peers if peer.store_id == store_id), None)
