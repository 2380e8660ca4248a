"""Tests that FLOATs and vectors are written with the fewest digits that identify them."""

from __future__ import annotations

import struct

import numpy as np

from bkctl.codec.strings import ByteStrings
from bkctl.tidb.schema.table_info import PUBLIC, Column, FieldType, Name
from bkctl.tidb.values.decode_column import VECTOR, texts


def test_vectors_have_the_shortest_text_of_each_number():
    rng = np.random.default_rng(1)
    scaled = rng.normal(size=20_000) * 10.0 ** rng.integers(-9, 10, 20_000)
    short = rng.integers(-999, 999, 5000) / 10.0 ** rng.integers(0, 13, 5000)
    numbers = np.concatenate((scaled, short, 2.0 ** np.arange(-149, 128), [0, -0.0])).astype("<f4")
    vectors = np.split(numbers, [0, 1, 1, *range(4, len(numbers), 1536)])
    stored = [struct.pack("<I", len(each)) + each.tobytes() for each in vectors]
    column = Column(1, Name("v"), FieldType(VECTOR, 0, 0, 0), PUBLIC)
    assert texts(column, ByteStrings.of(stored)).tolist() == [
        f"[{','.join(np.format_float_positional(one, trim='-') for one in each)}]".encode()
        for each in vectors
    ]
