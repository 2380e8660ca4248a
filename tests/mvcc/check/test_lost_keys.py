"""Tests which user keys count as lost when a range of stored keys is lost."""

from __future__ import annotations

import random

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.keys import KeyRange
from bkctl.mvcc.check.lost_keys import raw_keys_between
from bkctl.mvcc.format.keys import versioned_key
from tests.support.soak import rounds

pytestmark = pytest.mark.thorough


def random_key(rng: random.Random) -> bytes:
    return bytes(rng.choice(b"\x00\x00\x01ab\xfe\xff") for _ in range(rng.randint(0, 18)))


def test_no_key_with_a_record_in_between_is_missed() -> None:
    rng = random.Random(5)
    for _ in range(rounds(5000, soak=200_000)):
        near = random_key(rng)
        ends = []
        for _ in range(2):
            whole = versioned_key(
                (near + random_key(rng))[: rng.randint(0, 20)], rng.getrandbits(64)
            )
            cut = bytearray(whole[: rng.randint(1, len(whole))])
            if rng.random() < 0.5 and len(cut) > 1 and cut[-1] < 0xFF:
                cut[-1] += 1  # as an index's separators are
            ends.append(bytes(cut))
        lower, upper = sorted(ends)
        found = raw_keys_between(lower, upper, has_plain_keys=False)
        key = (near + random_key(rng))[: rng.randint(0, 20)]
        for stored in (versioned_key(key, rng.getrandbits(64)), b"z" + encode(key)):
            if lower <= stored < upper:
                assert found is not None
                start, end = found.start_key, found.end_key
                assert start <= key
                assert not end or key < end


def test_losing_non_user_data_affects_no_user_keys() -> None:
    assert raw_keys_between(b"\x01\x01", b"\x01\x03", has_plain_keys=False) is None
    assert raw_keys_between(b"\x01\x01", b"zab", has_plain_keys=True) == KeyRange(b"", b"ab")
    assert raw_keys_between(b"\x01\x01", b"{", has_plain_keys=True) == KeyRange(b"", b"")
    whole = b"z" + encode(b"row-1")
    assert raw_keys_between(whole, whole + b"\0", has_plain_keys=False) == KeyRange(
        b"row-1",
        b"row-1\0",
    )


def test_the_key_after_a_separator_is_not_lost() -> None:
    lower, upper = ((b"z" + encode(key))[:6] for key in (b"row-1", b"row-5"))
    assert raw_keys_between(lower, upper + b"\0", has_plain_keys=False) == KeyRange(
        b"row-1", b"row-5"
    )
