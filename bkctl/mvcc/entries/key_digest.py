"""Computes an order-independent digest of a set of versioned keys, to compare such sets.

Each key is hashed to two 64-bit numbers, which are summed over the set modulo 2^64. The digest of
the union of two disjoint sets is thus the sum of their digests, so ranges can be combined.

The hash of a version also covers what its write record shows to a reader: the inlined value, or the
start timestamp that locates the value in the default CF. It leaves out the other fields, because
TiKV adds rollback flags and GC fences to existing records.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import numpy as np
from msgspec import Struct
from xxhash import xxh3_64_intdigest

from bkctl.codec.strings import I64, U64, ByteStrings, Mask, gather, prefix_masks, transposed
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.version_batch import WriteRecords, decode_timestamps
from bkctl.mvcc.format.write import PUT

SIZE = 16
SEGMENT_KEYS = 1 << 16
"""The number of keys after which a segment ends, unless that would result in too many segments."""
_LARGE_SEGMENT_KEYS = 1 << 22
_MAX_START_BYTES = 384  # A segment's first key is stored in the report, so it must be short.
_MASK = (1 << 64) - 1
_PURPOSE = b"bkctl key sum"
# Values up to this length are hashed together, in pieces that fit the CPU cache.
_SHORT, _CACHED, _WORD = 256, 128 << 10, 4


class KeySum:
    """An order-independent digest of a set of keys, which is built incrementally.

    If a secret is passed, the digest is keyed with that secret. `has_imports` says whether any
    hashed MVCC version was imported and has its value in the default CF. An imported version is
    recognized by a start_ts that equals its commit_ts.
    """

    def __init__(self, secret: bytes = b"") -> None:
        """Start the digest of an empty set of keys.

        `secret` is the key for keyed hashing, at most 64 bytes long.
        """
        seeds = hashlib.blake2b(digest_size=40, key=secret, person=_PURPOSE).digest()
        self._seeds = np.frombuffer(seeds, "<u8") | np.uint64(1)
        self._sums = [0, 0]
        weights = hashlib.shake_256(seeds).digest(8 * (_SHORT // _WORD + 2))
        self._weights = np.frombuffer(weights, "<u8")
        self.has_imports = False

    def add(self, keys: ByteStrings) -> None:
        """Add keys in any order; each key must be added only once."""
        self.add_selected(keys, self.numbers(keys))

    def add_selected(self, keys: ByteStrings, numbers: U64, selected: Mask | None = None) -> None:
        """Add to the digest the `keys` that the mask `selected` marks, or all keys by default.

        `numbers` has the 64-bit hash of each key.
        """
        self.add_numbers(numbers if selected is None else numbers[selected])

    def numbers(self, keys: ByteStrings) -> U64:
        """Return a 64-bit hash of each key."""
        if not len(keys):
            return np.empty(0, np.uint64)
        if len(spans := keys.paddable_spans()) > 1:
            return np.concatenate([self.numbers(keys.slice(*span)) for span in spans])
        start, step = self._seeds[:2]
        # One state is shared by all keys while their prefixes are equal.
        state: U64 = keys.lengths[: 1 if keys.width else None].astype(np.uint64) * start
        shortest = keys.width or int(keys.lengths.min())
        for number, column in enumerate(_columns(keys)):
            mixed = state ^ column
            mixed *= step
            mixed ^= mixed >> np.uint64(32)
            # Skip a shorter key's padding, so that its hash is the same in any batch.
            at = 8 * number
            state = mixed if at < shortest else np.where(keys.lengths > at, mixed, state)
        return np.broadcast_to(state, len(keys))

    def pair_numbers(self, keys: ByteStrings, values: ByteStrings) -> U64:
        """Return a 64-bit hash of each key together with its value."""
        numbers = self.value_numbers(values)
        numbers += self.numbers(keys)
        return numbers

    def version_numbers(
        self,
        keys: ByteStrings,
        short_values: ByteStrings,
        long_rows: I64,
        start_ts: U64,
        is_put: Mask | None = None,
    ) -> U64:
        """Return a 64-bit hash of each MVCC version, covering its key and its inlined value.

        The versions at the positions `long_rows` have their values in the default CF. Their
        `short_values` are empty, and their `start_ts` is hashed instead. The mask `is_put` is
        needed unless all versions are puts.
        """
        numbers = self.pair_numbers(keys, short_values)
        if len(long_rows):
            numbers[long_rows] += start_ts * (self._weights[-1] | np.uint64(1))
            is_imported = start_ts == decode_timestamps(keys.take(long_rows))
            if is_put is not None:
                is_imported &= is_put[long_rows]
            self.has_imports |= bool(is_imported.any())
        return numbers

    def record_numbers(self, keys: ByteStrings, records: WriteRecords) -> U64:
        """Return a 64-bit hash of each key version, given its parsed write record."""
        long_rows = np.flatnonzero(records.short_lengths < 0)
        short = ByteStrings(records.data, records.short_starts, records.short_lengths.clip(0))
        start_ts = records.start_ts(long_rows)
        return self.version_numbers(keys, short, long_rows, start_ts, records.types == PUT)

    def value_numbers(self, values: ByteStrings) -> U64:
        """Return a hash of each value that does not depend on the others in the batch."""
        lengths, weights = values.lengths, self._weights
        numbers: U64 = lengths.astype(np.uint64) * weights[-2]
        if (longest := int(lengths.max(initial=0))) > _SHORT:
            is_long, seed = lengths > _SHORT, int(weights[0])
            hashes = [xxh3_64_intdigest(each, seed) for each in values.take(is_long).views()]
            numbers[is_long] = np.array(hashes, np.uint64)
            numbers[~is_long] = self.value_numbers(values.take(~is_long))
        elif 0 < longest <= _WORD and values.width:  # as in most index entries
            rows = np.zeros((len(values), _WORD), np.uint8)
            for place in range(longest):
                rows[:, place] = values.data[place:].take(values.starts)
            numbers += rows.view("<u4")[:, 0] * weights[0]
        elif longest:
            # A weighted sum of 32-bit words; with 64-bit words, changed high bits could cancel out.
            width, data = longest + -longest % _WORD, values.data
            if int(values.starts.max()) + width > len(data):
                data = np.concatenate((data, np.zeros(width, np.uint8)))
            masks, step = prefix_masks(width), _CACHED // width
            for first in range(0, len(values), step):
                rows = gather(data, values.starts[first : first + step], width)
                rows &= masks(lengths[first : first + step])
                numbers[first : first + step] += rows.view("<u4") @ weights[: width // _WORD]
        return numbers

    def add_numbers(self, numbers: U64) -> None:
        """Add keys to the digest, given as the 64-bit hashes that the `numbers` method returned."""
        first, second, last = self._seeds[2:]
        for number, seed in enumerate((first, second)):
            mixed = numbers * seed
            mixed ^= mixed >> np.uint64(29)
            mixed *= last
            self._sums[number] = (self._sums[number] + int(np.add.reduce(mixed))) & _MASK

    def add_versions(self, numbers: U64, is_put: Mask, is_delete: Mask) -> None:
        """Add to the digest the MVCC versions that the masks `is_put` and `is_delete` mark.

        `numbers` has the hash of every version. A delete's hash is inverted, so that the delete
        does not count as a put.
        """
        self.add_numbers(numbers[is_put])
        self.add_numbers(~numbers[is_delete])

    def digest(self) -> bytes:
        """Return the digest of all keys added so far."""
        return b"".join(each.to_bytes(8, "big") for each in self._sums)


def add_digests(digests: Iterable[bytes]) -> bytes:
    """Return the digest of the union of disjoint sets, given the digest of each."""
    halves = np.frombuffer(b"".join(digests), ">u8").reshape(-1, 2)
    return bytes(halves.sum(axis=0, dtype=np.uint64).astype(">u8").tobytes())


class _SegmentSum(Struct):
    start: bytes
    count: int
    digest: bytes

    def extended(self, following: _SegmentSum) -> _SegmentSum:
        digest = add_digests((self.digest, following.digest))
        return _SegmentSum(self.start, self.count + following.count, digest)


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


class SegmentSums(KeySum):
    """Splits a key range into subranges (segments) as keys arrive, and computes a digest of each.

    Keys must be added in order, with at most one version of each.
    """

    def __init__(self, secret: bytes, lower: bytes, budget: SegmentBudget) -> None:
        """Start the digests of a key range that begins at the data key `lower`.

        `secret` is the key for keyed hashing, and `budget` limits the number of subranges.
        """
        super().__init__(secret)
        self._most, self._limit = min(budget.share, budget.limit), budget.limit
        self._step = SEGMENT_KEYS
        self._parts: list[_SegmentSum] = []
        self._start, self._count = lower, 0

    def add_selected(self, keys: ByteStrings, numbers: U64, selected: Mask | None = None) -> None:
        if selected is not None:
            numbers = numbers[selected]
        if not len(numbers):
            return
        if self._count >= self._step:
            start = keys[0 if selected is None else int(selected.argmax())][:-TS_SIZE]
            if len(start) <= _MAX_START_BYTES:
                self._cut(start)
        self._count += len(numbers)
        self.add_numbers(numbers)

    def segments(self) -> list[tuple[bytes, bytes]]:
        """Return (first data key without its timestamp, digest) for each subrange, in order."""
        parts = [*self._parts, _SegmentSum(self._start, self._count, self.digest())]
        if len(parts) > self._most or (self._parts and 2 * self._count < self._step):
            parts[-2:] = [parts[-2].extended(parts[-1])]
        return [(part.start, part.digest) for part in parts]

    def _cut(self, start: bytes) -> None:
        parts = [*self._parts, _SegmentSum(self._start, self._count, self.digest())]
        if self._step >= _LARGE_SEGMENT_KEYS:
            self._most = self._limit
        if len(parts) > self._most:
            pairs = zip(parts[::2], parts[1::2], strict=False)
            parts = [first.extended(second) for first, second in pairs] + parts[len(parts) & ~1 :]
            self._step *= 2
        self._parts, self._start, self._count, self._sums = parts, start, 0, [0, 0]


def _columns(keys: ByteStrings) -> Iterable[U64]:
    """Split the keys into 8-byte words, and yield one array for each word position.

    Shorter keys are padded with zeros. For a word in a prefix that all keys share, the array has a
    single element.
    """
    rows = keys.padded()
    width, alike = rows.shape[1], 0
    if keys.width and keys.common is not None:
        alike = int(keys.common[1:].min(initial=width))
    if 0 < width < 8:
        rows, width = np.pad(rows, ((0, 0), (0, 8 - width))), 8
    words = rows[:, : width - width % 8].view("<u8")
    yield from words[:1, : alike // 8].T
    yield from transposed(words[:, alike // 8 :])
    if width % 8:
        yield rows[:, -8:].view("<u8")[:, 0] >> np.uint64(64 - 8 * (width % 8))
