"""Tests the vectorized operations on records against the same operations on Python lists."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Iterable

import pytest

from bkctl.codec.sorted_strings import unequal
from bkctl.codec.strings import ByteStrings
from bkctl.verify.against.batches import sort_keys, without_identical
from tests.support.soak import rounds
from tests.support.verify.batches import Record, batch_of, records_of


def random_keys(rng: random.Random) -> list[bytes]:
    lengths = rng.choice(((0,), (3,), (0, 1, 2, 3, 4), (*[2] * 50, 500)))
    return [
        bytes(rng.choices(b"\0a\xff", k=rng.choice(lengths))) for _ in range(rng.randint(1, 99))
    ]


@pytest.mark.parametrize("seed", range(rounds(20, 2000)))
def test_keys_are_sorted_like_bytes_objects(seed: int) -> None:
    keys = random_keys(random.Random(seed))
    order, is_first = sort_keys(ByteStrings.of(keys))
    assert order.tolist() == sorted(range(len(keys)), key=keys.__getitem__)
    assert order[is_first].tolist() == [keys.index(key) for key in sorted(set(keys))]


def test_one_long_key_does_not_multiply_the_memory_for_sorting() -> None:
    keys = ByteStrings.of([b"k" * 100_000, *(b"%05d" % i for i in range(2000))])
    tracemalloc.start()
    try:
        sort_keys(keys)
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("lengths", [range(70), range(250, 262), (9,), (1500, 1600), (5000,)])
def test_a_difference_in_any_byte_or_in_the_length_is_found(lengths: Iterable[int]) -> None:
    rng = random.Random(1)
    pairs: list[Record] = []
    for length in lengths:
        value = rng.randbytes(length)
        pairs += [(value, value)] * 3
        for at in range(length) if length < 2000 else (0, length // 2, length - 1):
            pairs.append((value, value[:at] + bytes([value[at] ^ 1]) + value[at + 1 :]))
    rng.shuffle(pairs)
    for cases in (pairs, [*pairs, (b"a", b"a\0"), (b"\0", b"")]):
        both = batch_of(cases)
        assert unequal(both.keys, both.values).tolist() == [one != other for one, other in cases]


@pytest.mark.parametrize("seed", range(rounds(30, 2000)))
def test_exactly_the_identical_records_are_removed(seed: int) -> None:
    rng = random.Random(seed)
    keys, share = sorted(set(random_keys(rng))), rng.choice((1, 0.9, 0.1))
    ours, theirs = (
        [(key, rng.choice((b"", b"v", b"w"))) for key in keys if rng.random() < share]
        for _ in range(2)
    )
    rest, other_rest = without_identical(batch_of(ours), batch_of(theirs))
    assert records_of(rest) == sorted(set(ours) - set(theirs))
    assert records_of(other_rest) == sorted(set(theirs) - set(ours))
