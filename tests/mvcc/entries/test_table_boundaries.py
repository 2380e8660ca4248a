"""Tests that backup entries are split at table and index boundaries, for arbitrary keys."""

from __future__ import annotations

import random
import struct
from itertools import groupby

import numpy as np
import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries.entry_batch import EntryBatch, EntrySegment
from bkctl.mvcc.entries.table_boundaries import by_part
from tests.tidb.made import eb, number


def prefix_of(raw_key: bytes) -> bytes:
    """The rewrite prefix of a key, as br has it; empty for any other key."""
    if raw_key[:1] == b"t" and raw_key[9:11] == b"_r":
        return raw_key[:11]
    if raw_key[:1] == b"t" and raw_key[9:11] == b"_i" and len(raw_key) >= 19:
        return raw_key[:19]
    return b""


def random_key(rng: random.Random) -> bytes:
    table = b"t" + number(rng.choice((1, 2, 3, 1 << 40)))
    kind = rng.choice((b"_r", b"_i", b"_i", b"_x", b"", b"_"))
    rest = number(rng.randint(1, 3)) + rng.randbytes(rng.choice((0, 1, 5, 8)))
    made = table + kind + rest[: rng.choice((0, 3, 5, 7, 8, 9, 20, 20, 20))]
    return rng.choice(
        (made, made, made, made, rng.randbytes(rng.randint(0, 20)), b"t", b"m" + rest)
    )


@pytest.mark.parametrize("seed", range(60))
def test_each_group_belongs_to_one_table_or_index(seed: int) -> None:
    rng = random.Random(seed)
    raw_keys = sorted({random_key(rng) for _ in range(rng.randint(1, 60))})
    keys = [b"z" + eb(key) + struct.pack(">Q", 5) for key in raw_keys]
    strings = ByteStrings.of(keys)
    nothing = np.zeros(len(keys), np.bool_)
    batch = EntryBatch()
    batch.add(EntrySegment(strings, strings, strings, nothing, ByteStrings.of([])))
    found = [
        (b"" if part is None else part.prefix, piece.segments[0].keys.tolist())
        for part, piece in by_part(batch)
    ]
    pairs = zip(raw_keys, keys, strict=True)
    wanted = [
        (prefix, [key for _, key in group])
        for prefix, group in groupby(pairs, key=lambda pair: prefix_of(pair[0]))
    ]
    assert found == wanted
