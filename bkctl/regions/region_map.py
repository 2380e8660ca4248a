"""Builds a sorted, searchable Region map without overlaps, and records its problems.

While Regions split and merge, a listing of them has overlaps and gaps. Of two overlapping Regions,
the one with the higher epoch version wins, as in PD, and the other is dropped entirely.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from operator import attrgetter, le, lt
from typing import Literal

from msgspec import Struct

from bkctl.codec.text.json_struct import Count
from bkctl.keys import KeyRange
from bkctl.regions.region import Peer, Region, RegionEpoch

_start_key = attrgetter("start_key")

Origin = Literal["pd", "store", "none"]


@dataclass(frozen=True, slots=True)
class SkippedRegion:
    """A Region that a backup does not read, with the reason.

    `keys` are the Region's encoded start and end keys, if they are known.
    """

    region_id: Count
    reason: str
    keys: tuple[bytes, bytes] | None = field(default=None, compare=False)


class DroppedRegion(Struct, frozen=True):
    """A Region that was listed but dropped from the Region map, and the reason."""

    region: Region
    reason: str

    @property
    def skipped(self) -> SkippedRegion:
        """This dropped Region as a `SkippedRegion` record, which has only its ID and the reason."""
        return SkippedRegion(self.region.id, self.reason)


class Problems(Struct, frozen=True):
    """The problems of a Region map: dropped Regions, and key ranges that no Region covers."""

    overlaps: tuple[SkippedRegion, ...]
    gaps: tuple[KeyRange, ...]


@dataclass(frozen=True, slots=True)
class RegionMap:
    """Non-overlapping Regions in key order, and the Regions that were dropped to remove overlaps.

    `origin` is the source of the map: PD, the store's own records, or "none" for a placeholder.
    """

    regions: tuple[Region, ...]
    dropped: tuple[DroppedRegion, ...] = ()
    origin: Origin = field(default="pd", compare=False)

    @classmethod
    def build(cls, regions: Iterable[Region], origin: Origin = "pd") -> RegionMap:
        """Sort Regions by start key and drop stale entries, in O(n log n).

        The result does not depend on the input order. Among Regions that overlap or share an ID,
        the one with the higher epoch version is kept (then the higher conf_ver, then the higher
        ID). A Region whose end is not after its start is dropped.
        """
        ordered = sorted(regions, key=_start_key)
        if _is_consistent(ordered):
            return cls(tuple(ordered), origin=origin)
        return cls(*_resolve(ordered), origin)

    @property
    def skipped(self) -> tuple[SkippedRegion, ...]:
        """The dropped Regions with the reason for each, in key order."""
        return tuple(dropped.skipped for dropped in self.dropped)

    def seek(self, encoded_key: bytes) -> Iterator[Region]:
        """Return the Region that contains a key, if any, and all Regions after it, in key order."""
        numbers = range(self._position(encoded_key), len(self.regions))
        return map(self.regions.__getitem__, numbers)

    def within(self, start_key: bytes, end_key: bytes) -> Iterator[Region]:
        """Return the Regions that overlap a range of encoded keys, in key order."""
        stop = len(self.regions)
        if end_key:
            stop = bisect_left(self.regions, end_key, key=_start_key)
        return map(self.regions.__getitem__, range(self._position(start_key), stop))

    def _position(self, encoded_key: bytes) -> int:
        """Return the index of the first Region that ends after a key."""
        position = bisect_right(self.regions, encoded_key, key=_start_key)
        if position and is_before_end(encoded_key, self.regions[position - 1].end_key):
            position -= 1
        return position

    def gaps(self, start_key: bytes, end_key: bytes) -> list[KeyRange]:
        """Return the parts of [start_key, end_key) that no Region covers, in key order.

        The keys are encoded, and an empty end key means unbounded.
        """
        gaps: list[KeyRange] = []
        covered_to = start_key
        for region in self.within(start_key, end_key):
            if region.start_key > covered_to:
                gaps.append(KeyRange(covered_to, region.start_key))
            if not region.end_key:
                return gaps
            covered_to = region.end_key
        if is_before_end(covered_to, end_key):
            gaps.append(KeyRange(covered_to, end_key))
        return gaps

    def problems(self) -> Problems:
        """Return the overlaps and gaps of the entire map; a valid map has neither."""
        return Problems(self.skipped, tuple(self.gaps(b"", b"")))


def whole_key_space() -> RegionMap:
    """Return a placeholder Region map whose single Region covers all keys and has no peers.

    It is used to back up a store without Region information.
    """
    return RegionMap((Region(1, b"", b"", RegionEpoch(0, 0)),), origin="none")


def is_before_end(key: bytes, end_key: bytes) -> bool:
    """Return whether a key sorts before an end key; an empty end key means unbounded."""
    return not end_key or key < end_key


def _is_consistent(ordered: list[Region]) -> bool:
    """Return whether Regions sorted by start key are non-empty and disjoint, with distinct IDs."""
    if len({region.id for region in ordered}) < len(ordered):
        return False
    if not ordered:
        return True
    starts = [region.start_key for region in ordered]
    ends = [region.end_key for region in ordered]
    last_start, last_end = starts[-1], ends.pop()
    return (
        is_before_end(last_start, last_end)
        and all(ends)
        and all(map(lt, starts, ends))
        and all(map(le, ends, starts[1:]))
    )


def _resolve(ordered: list[Region]) -> tuple[tuple[Region, ...], tuple[DroppedRegion, ...]]:
    """Split Regions sorted by start key into those to keep and those to drop.

    Regions are visited by descending precedence, and each is kept unless it overlaps a kept one.
    Kept Regions are disjoint, so only the last one that starts before a Region's end can overlap
    it.
    """
    starts = [region.start_key for region in ordered]
    newest: dict[int, int] = {}
    kept = _PositionSet(len(ordered))
    dropped: list[DroppedRegion] = []
    precedence = [_precedence(region) for region in ordered]
    for position in sorted(range(len(ordered)), key=precedence.__getitem__, reverse=True):
        region = ordered[position]
        if not is_before_end(region.start_key, region.end_key):
            dropped.append(DroppedRegion(region, "its end key is not after its start key"))
            continue
        same = newest.setdefault(region.id, position)
        if same != position:
            dropped.append(DroppedRegion(region, _outdated(region, ordered[same])))
            continue
        stop = bisect_left(starts, region.end_key) if region.end_key else len(ordered)
        last = kept.last_before(stop)
        if last is not None and is_before_end(region.start_key, ordered[last].end_key):
            dropped.append(DroppedRegion(region, _overlapped(region, ordered[last])))
            continue
        kept.add(position)
    dropped.sort(key=lambda lost: (lost.region.start_key, _precedence(lost.region)))
    return tuple(ordered[position] for position in kept), tuple(dropped)


_Precedence = tuple[
    int, int, int, bytes, bytes, tuple[Peer, ...], tuple[Peer, ...], tuple[int, int]
]


def _precedence(region: Region) -> _Precedence:
    """Return the sort key that ranks overlapping Regions; it uses all fields to avoid ties."""
    size, keys = region.approximate_size, region.approximate_keys
    return (
        region.epoch.version,
        region.epoch.conf_ver,
        region.id,
        region.start_key,
        region.end_key,
        (region.leader,) if region.leader else (),
        tuple(region.peers),
        (-1 if size is None else size, -1 if keys is None else keys),
    )


def _overlapped(region: Region, winner: Region) -> str:
    return (
        f"overlapped by region {winner.id} (epoch {winner.epoch}); its own epoch is {region.epoch}"
    )


def _outdated(region: Region, newest: Region) -> str:
    return (
        f"listed twice: region {newest.id} counts with epoch {newest.epoch}; "
        f"this entry's epoch is {region.epoch}"
    )


class _PositionSet:
    """A set of non-negative integers that quickly finds the largest member below a given number."""

    # The set is a bitmap in blocks, plus one bit per non-empty block. Inserting into a sorted list
    # would cost O(n) each time.
    __slots__ = ("_blocks", "_used")

    _SHIFT = 10
    _MASK = (1 << _SHIFT) - 1

    def __init__(self, size: int) -> None:
        self._blocks = [0] * ((size >> self._SHIFT) + 1)
        self._used = 0

    def add(self, position: int) -> None:
        block = position >> self._SHIFT
        self._blocks[block] |= 1 << (position & self._MASK)
        self._used |= 1 << block

    def last_before(self, position: int) -> int | None:
        block = position >> self._SHIFT
        bits = self._blocks[block] & ((1 << (position & self._MASK)) - 1)
        if not bits:
            used = self._used & ((1 << block) - 1)
            if not used:
                return None
            block = used.bit_length() - 1
            bits = self._blocks[block]
        return (block << self._SHIFT) + bits.bit_length() - 1

    def __iter__(self) -> Iterator[int]:
        for block, bits in enumerate(self._blocks):
            while bits:
                lowest = bits & -bits
                yield (block << self._SHIFT) + lowest.bit_length() - 1
                bits ^= lowest
