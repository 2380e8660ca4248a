"""Divides a key range into sections, and keeps a digest and a sketch of each in the cache.

    report    | segment: digest, SST files, hash of the list                | segment ...
    cache     | list: section           | section           | section       |
                      sketch              sketch              sketch

A large cluster's report has room for only one segment of each Region, and an encrypted backup's
must show no key. A section always has about `SECTION_KEYS` keys, so a scan holds only so many, and
compares no more with the backup chain if a sketch (`bkctl.mvcc.entries.key_sketch`) overflows.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from hashlib import blake2b
from itertools import accumulate
from typing import Annotated, Protocol

import msgspec
from msgspec import Meta, Struct

from bkctl.codec.strings import U64, Mask
from bkctl.mvcc.entries.key_digest import SIZE, KeySum, add_digests
from bkctl.mvcc.entries.key_sketch import HashedVersions, Sketch, room_of
from bkctl.mvcc.format.keys import TS_SIZE

SECTION_KEYS = 1 << 16
_LARGE_SEGMENT_KEYS = 1 << 22
_MAX_START_BYTES = 384  # A segment's first key is stored in the report, so it must be short.
# A version with more words than this counts as several, to limit the memory.
_USUAL_WORDS = 16
# Fewer keys are as quick to read from the chain. After that, the confirmation downloads their
# values too, so a long value counts as many keys.
_MIN_SKETCHED_KEYS = 1024
_LONG_VALUE_WEIGHT = 32
# A sketch has room for thrice the versions that were last replaced, within these shares of all.
_LEAST_ROOM, _MOST_ROOM = 1 / 16, 1 / 4
_LEAST_VERSIONS = 16

_Size = Annotated[int, Meta(ge=0)]


class Place(Struct, frozen=True, array_like=True):
    """Adjacent parts of an object in the cache, with their stored sizes."""

    object_id: bytes
    offset: _Size
    sizes: tuple[_Size, ...]


class Parts(Protocol):
    """The place where sketches and lists of sections are kept from one backup to the next."""

    def add_parts(self, parts: Sequence[bytes]) -> Place:
        """Keep the parts, and return where they are."""

    def load_parts(self, place: Place, count: int) -> list[bytes]:
        """Return the first `count` parts, unverified, or none if they cannot be read."""


class Section(Struct, frozen=True, array_like=True):
    """The keys from the data key `start` up to the next section, and their `count` versions.

    `digest` is empty if it is unknown. The `sketch`, if any, has `size` cells in each table.
    """

    start: bytes
    digest: bytes = b""
    count: int = 0
    sketch: Place | None = None
    size: int = 0


class SectionList(Struct, frozen=True, array_like=True):
    """Locates and authenticates the sections of a segment.

    `objects` has their sketches, which have `room` for about so many more changes.
    """

    place: Place
    checksum: bytes
    objects: tuple[bytes, ...]
    room: int

    @classmethod
    def save(cls, sections: Sequence[Section], parts: Parts, secret: bytes) -> SectionList | None:
        """Store the list of `sections` if any of them has a sketch."""
        if not (objects := {each.sketch.object_id for each in sections if each.sketch}):
            return None
        encoded = msgspec.msgpack.encode(sections)
        room = sum(room_of(each.size) for each in sections if each.sketch)
        return cls(parts.add_parts([encoded]), _hash(encoded, secret), tuple(sorted(objects)), room)

    def load(self, parts: Parts, secret: bytes) -> list[Section]:
        """Return the sections, or none if the list is lost or corrupt."""
        encoded = b"".join(parts.load_parts(self.place, 1))
        if _hash(encoded, secret) != self.checksum:
            return []
        return msgspec.msgpack.decode(encoded, type=list[Section])


def _hash(encoded: bytes, secret: bytes) -> bytes:
    return blake2b(encoded, digest_size=SIZE, key=secret, person=b"bkctl sections").digest()


class SegmentBudget(Struct, frozen=True):
    """Limits how many subranges (segments), each with its own digest, a key range may have.

    `share` is the normal limit, which is exceeded only to keep segments from growing very large.
    `limit` is never exceeded.
    """

    share: int
    limit: int

    def without(self, used: int) -> SegmentBudget:
        """Return the limits on the number of subranges, each reduced by `used` but at least 1."""
        return SegmentBudget(max(1, self.share - used), max(1, self.limit - used))

    def divide(self, sections: Sequence[Section]) -> list[list[Section]]:
        """Group a key range's sections into segments."""
        needed = sum(each.count for each in sections) // _LARGE_SEGMENT_KEYS
        least = -(-len(sections) // min(self.limit, max(self.share, needed)))
        groups = [[sections[0]]]
        for each in sections[1:]:
            if len(groups[-1]) >= least and len(each.start) <= _MAX_START_BYTES:
                groups.append([])
            groups[-1].append(each)
        return groups


class _Batch(Struct, frozen=True):
    start: bytes
    count: int
    digest: bytes
    words: U64 | None
    has_long: bool

    @property
    def weight(self) -> int:
        return max(self.count, 0 if self.words is None else self.words.size // _USUAL_WORDS)


class SectionWriter:
    """Cuts a key range into sections as its visible versions arrive, and saves their sketches.

    `hashes` must hash the versions. They must arrive in order, with at most one of each key.
    """

    def __init__(self, secret: bytes, lower: bytes, parts: Parts | None) -> None:
        """Start at the data key `lower`. Without `parts`, the sections get only digests."""
        self.hashes, self._parts = KeySum(secret), parts
        self.replaced = 0
        """How many versions of the current section were replaced or deleted since its sketch."""
        self._start, self._earlier, self._weight = lower, Section(lower), 0
        self._batches: list[_Batch] = []
        self._sections: list[Section] = []

    def begin(self, earlier: Section) -> None:
        """Go on to a section of the last backup. If it is unchanged, it keeps its sketch."""
        if self._batches and 2 * self._weight >= SECTION_KEYS:
            self._close(len(self._batches))
            self._start = earlier.start
        self._earlier = earlier

    def add(self, versions: HashedVersions, selected: Mask | None = None) -> None:
        """Add the `selected` versions, or all."""
        numbers = versions.numbers if selected is None else versions.numbers[selected]
        if not len(numbers):
            return
        start = versions.keys[0 if selected is None else int(selected.argmax())][:-TS_SIZE]
        words = None if self._parts is None else versions.words(selected)
        digest, batches = self.hashes.digest_of(numbers), self._batches
        batches.append(_Batch(start, len(numbers), digest, words, versions.has_long))
        self._weight += batches[-1].weight
        # Waiting for two sections' keys keeps the last one from being small.
        if self._weight >= 2 * SECTION_KEYS and len(batches) > 1:
            weights = list(accumulate(each.weight for each in batches))
            self._close(bisect_left(weights, SECTION_KEYS, hi=len(weights) - 2) + 1)
            self._start = self._batches[0].start

    def finish(self) -> list[Section]:
        """Return all sections in order; there is at least one."""
        if self._batches or not self._sections:
            self._close(len(self._batches))
        return self._sections

    def _close(self, stop: int) -> None:
        batches, self._batches = self._batches[:stop], self._batches[stop:]
        self._weight -= sum(each.weight for each in batches)
        digest, count = add_digests(e.digest for e in batches), sum(e.count for e in batches)
        place, size, earlier = None, 0, self._earlier
        weight = _LONG_VALUE_WEIGHT if any(each.has_long for each in batches) else 1
        is_small = count * weight < _MIN_SKETCHED_KEYS
        if earlier.sketch and earlier.digest == digest:
            place, size = earlier.sketch, earlier.size
        elif self._parts is not None and (self._sections or self._batches or not is_small):
            # If most versions are replaced every day, the chain costs less than a larger sketch.
            wanted = 3 * self.replaced if 2 * self.replaced < count else 0
            room = int(max(_LEAST_VERSIONS, count * _LEAST_ROOM, min(wanted, count * _MOST_ROOM)))
            sketch = Sketch.of([each.words for each in batches if each.words is not None], room)
            place, size = self._parts.add_parts(sketch.encode()), sketch.size
        self._sections.append(Section(self._start, digest, count, place, size))
        self.replaced = 0
