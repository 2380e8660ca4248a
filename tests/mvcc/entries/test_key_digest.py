"""Tests that the key digest depends on the set of keys, and on nothing else."""

from __future__ import annotations

import random
import tracemalloc
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries.key_digest import SIZE, KeySum
from bkctl.mvcc.format.keys import versioned_key
from bkctl.sst.read.batch_decoder import decode_blocks
from bkctl.sst.read.uncompressed_blocks import PlainBlocks
from tests.support.sst.blocks import block_of

key_sets = st.sets(
    st.builds(versioned_key, st.binary(max_size=20), st.integers(1, 2**64 - 1)), max_size=12
)


def sum_of(keys: list[bytes], cuts: tuple[int, ...] = (), secret: bytes = b"") -> bytes:
    """Return the digest of `keys`, added in batches that end at the positions `cuts`."""
    total = KeySum(secret)
    bounds = [0, *sorted(cuts), len(keys)]
    for start, stop in pairwise(bounds):
        total.add(ByteStrings.of(keys[start:stop]))
    return total.digest()


def added(*digests: bytes) -> bytes:
    halves = [sum(int.from_bytes(each[at : at + 8], "big") for each in digests) for at in (0, 8)]
    return b"".join((half % 2**64).to_bytes(8, "big") for half in halves)


@given(key_sets, st.randoms(use_true_random=False), st.data())
def test_digest_does_not_depend_on_order_or_batching(
    keys: set[bytes], rng: random.Random, data: st.DataObject
) -> None:
    ordered = sorted(keys)
    mixed = rng.sample(ordered, len(ordered))
    cuts = data.draw(st.lists(st.integers(0, len(keys)), max_size=4))
    assert sum_of(mixed, tuple(cuts)) == sum_of(ordered)
    assert len(sum_of(ordered)) == SIZE


@given(key_sets, st.data())
def test_digests_of_disjoint_sets_add_up(keys: set[bytes], data: st.DataObject) -> None:
    ordered = sorted(keys)
    cut = data.draw(st.integers(0, len(ordered)))
    parts = (sum_of(ordered[:cut]), sum_of(ordered[cut:]))
    assert added(*parts) == sum_of(ordered)


@given(key_sets.filter(bool), st.data())
def test_changing_one_key_byte_changes_the_digest(keys: set[bytes], data: st.DataObject) -> None:
    ordered = sorted(keys)
    at = data.draw(st.integers(0, len(ordered) - 1))
    changed = bytearray(ordered[at])
    # Timestamps stand last, and are most of what changes.
    place = data.draw(st.integers(-8, len(changed) - 9))
    changed[place] ^= data.draw(st.integers(1, 255))
    others = [*ordered[:at], bytes(changed), *ordered[at + 1 :]]
    if bytes(changed) not in keys:
        assert sum_of(others) != sum_of(ordered)
    assert sum_of([*ordered[:at], *ordered[at + 1 :]]) != sum_of(ordered)


def test_swapping_timestamps_between_keys_changes_the_digest() -> None:
    """The sets of keys and of timestamps stay the same; only their pairing changes."""
    before = [versioned_key(b"a", 5), versioned_key(b"b", 9)]
    after = [versioned_key(b"a", 9), versioned_key(b"b", 5)]
    assert sum_of(before) != sum_of(after)


def test_trailing_zeros_in_a_key_change_the_digest() -> None:
    keys = [b"k" * 9, b"k" * 9 + b"\0", b"k" * 9 + b"\0" * 7, b""]
    assert len({sum_of([key]) for key in keys}) == len(keys)


def test_secret_changes_the_digest() -> None:
    keys = [versioned_key(b"a", 5)]
    assert len({sum_of(keys, secret=secret) for secret in (b"", b"1" * 32, b"2" * 64)}) == 3


@pytest.mark.parametrize(
    ("keys", "stored"),
    [
        ([b"abc", b"abd"], "374873ef1561fd6ed15f6293c1ace9f1"),
        ([b"k" * 35 + bytes([last]) for last in range(9)], "4ae37034aef326204202d219ad88ffa1"),
        ([b"k" * size for size in range(20)], "ba877b1a7b8e513a076d797fdd64d91a"),
    ],
)
def test_digests_match_stored_reports_however_keys_were_read(keys, stored):
    total = KeySum()
    total.add(decode_blocks(PlainBlocks.of([block_of([(key, 1, 1, b"") for key in keys], 4)])).keys)
    assert total.digest().hex() == sum_of(keys).hex() == stored


def test_hash_of_a_pair_depends_on_each_byte_of_the_value_but_not_on_the_batch():
    values = [b"", b"\0", bytes(2), *(bytes(size) for size in (255, 256, 257, 4000))]
    values += [bytes(at) + b"\x80" + bytes(299 - at) for at in range(300)]
    values += [bytes(at) + b"\x80" + bytes(254 - at) for at in range(255)]

    def numbers(some):
        keys = ByteStrings.of([b"key"] * len(some))
        return KeySum().pair_numbers(keys, ByteStrings.of(some)).tolist()

    assert len(set(numbers(values))) == len(values)
    assert numbers(values)[::7] == [numbers([value])[0] for value in values[::7]]


def test_many_keys_and_a_long_one_are_hashed_in_little_memory() -> None:
    keys = [b"%06d" % n + bytes(3000 * (n == 7)) for n in range(100_000)]
    batch = ByteStrings.of(keys)
    tracemalloc.start()
    try:
        numbers = KeySum(b"").numbers(batch).tolist()
        assert tracemalloc.get_traced_memory()[1] < 100 << 20
    finally:
        tracemalloc.stop()
    for first in (0, 99_990):
        some = ByteStrings.of(keys[first : first + 10])
        assert KeySum(b"").numbers(some).tolist() == numbers[first : first + 10]


@pytest.mark.parametrize("width", range(1, 6))
def test_hash_of_a_tiny_value_is_the_same_among_values_of_any_length(width: int) -> None:
    rng, sums = random.Random(width), KeySum(b"secret")
    values = [rng.randbytes(width) for _ in range(9)]
    alone, mixed = (sums.value_numbers(ByteStrings.of(e)) for e in (values, [*values, bytes(40)]))
    assert alone.tolist() == mixed.tolist()[:-1]
