"""Tests that a column of JSON documents has the texts and the errors of its single documents."""

from __future__ import annotations

import struct
import tracemalloc
from random import Random

import numpy as np
import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.tidb.row.decode import DamagedRowError
from bkctl.tidb.schema.table_info import PUBLIC, Column, FieldType, Name
from bkctl.tidb.values import decode_column, json_column
from bkctl.tidb.values.json_column import json_texts
from bkctl.tidb.values.json_text import has_replaced_bytes, json_for_loading, json_text
from tests.tidb.sql_json import ARRAY, OPAQUE, Special, stored_json

COLUMN = Column(1, Name("v"), FieldType(decode_column.JSON, 0, 0, 0), PUBLIC)
PIECES = (
    "a",
    "word",
    " ",
    '"',
    "\\",
    "\n",
    "\0",
    "\x1f",
    "\x7f",
    "é",
    "中",
    "😀",
    "\\ufffd",
    "x" * 70,
)
NUMBERS = 0, -1, -(1 << 63), (1 << 63) - 1, 0.0, -0.0, 10.0, 1e-6, 9e-7, 1e15, 1e21, 9e20, 5e-324


def text(rng):
    return "".join(rng.choices(PIECES, k=rng.randrange(5)))


def rare(rng):
    kind = rng.choice((10, 14, 15, 16, 17))
    fixed = Special(kind, rng.randbytes(12 if kind == 17 else 8), "")
    others = Special(OPAQUE, b"\xfd\x01\xff", ""), Special(12, b"\x02\xe4\xb8", ""), "\u2028"
    return rng.choice((fixed, fixed, fixed, *others))


def value(rng, depth, rarities):
    kind = rng.randrange(9 if depth else 6)
    if rng.random() < rarities:
        return rare(rng)
    if kind == 6:
        return [value(rng, depth - 1, rarities) for _ in range(rng.randrange(5))]
    if kind > 6:
        return {text(rng): value(rng, depth - 1, rarities) for _ in range(rng.randrange(5))}
    real = rng.uniform(-1, 1) * 10.0 ** rng.randrange(-9, 24)
    number = rng.choice((real, round(real, 2), rng.randrange(-(10**9), 10**9)))
    return (text(rng), text(rng), rng.choice((None, True, False)), rng.choice(NUMBERS), number)[
        min(kind, 4)
    ]


def mutated(rng, stored):
    changed = bytearray(stored)
    for _ in range(rng.randrange(1, 4)):
        at = rng.randrange(len(changed))
        near = (changed[at] + rng.choice((-1, 1))) % 256
        changed[at] = rng.choice((0, 1, 3, 4, 12, 0x7F, 0x80, 0xFF, near, rng.randrange(64)))
    return bytes(changed[: rng.randrange(len(changed))] if rng.random() < 0.1 else changed)


def left_after_comparing(documents):
    """Check each text that the fast path gives, and return the rows that it leaves."""
    values = ByteStrings.of(documents)
    shown = json_texts(values)
    exact = json_texts(values, is_untyped=True, has_points=True)
    for found in shown, exact:
        assert found.left.tolist() == [
            n for n, e in enumerate(documents) if e and not found.texts[n]
        ]
    for stored, one, other in zip(
        documents, shown.texts.tolist(), exact.texts.tolist(), strict=True
    ):
        if one:
            assert one.decode() == json_text(stored)
        if other:
            assert (other.decode(), []) == json_for_loading(stored)
            assert not has_replaced_bytes(other.decode())
    return shown.left.tolist()


@pytest.fixture(autouse=True)
def any_size(monkeypatch):
    monkeypatch.setattr(json_column, "_FEW_BYTES", 1)


@pytest.mark.parametrize("seed", range(3))
def test_random_and_mutated_documents_have_the_same_text(seed, monkeypatch):
    rng = Random(seed)
    monkeypatch.setattr(json_column, "_PIECE_BYTES", 4096 << 3 * (seed % 3))
    ordinary = [stored_json(value(rng, 4, 0)) for _ in range(300)]
    assert left_after_comparing([b"", *ordinary, stored_json("y" * 20_000), b""]) == []
    unusual = [stored_json(value(rng, 4, 0.05)) for _ in range(300)]
    assert 0 < len(left_after_comparing(unusual)) < 150
    damaged = [mutated(rng, each) for each in (ordinary + unusual) * 3]
    assert 0 < len(left_after_comparing(damaged)) < len(damaged)
    for count in range(5):
        left_after_comparing(rng.sample(unusual + damaged, count))


def array(count, entries, rest=b""):
    return struct.pack("<BII", ARRAY, count, 0) + entries + rest


def test_hostile_documents_give_the_same_error_in_bounded_memory():
    fan = struct.pack("<II", 20, 0) + struct.pack("<BI", ARRAY, 108) * 20
    good = stored_json({"a": [1, "b"]})
    for stored in (
        array(1, struct.pack("<BI", ARRAY, 0), bytes(20_000)),
        array(1000, struct.pack("<BI", ARRAY, 0) * 1000),
        array(0xFFFFFFFF, bytes(50)),
        array(1, struct.pack("<BI", 9, 0xFFFFFFFF)),
        array(1, struct.pack("<BI", 9, 13), bytes(7)),
        array(1000, struct.pack("<BI", 12, 5008) * 1000, b"\xff\x7f" + bytes(16383)),
        bytes([ARRAY]) + fan * 30 + bytes(8),
        b"\x0c" + b"\xff" * 11,
        b"\x0b" + struct.pack("<d", np.inf),
        b"\x04\x03",
        b"\x02" + bytes(8),
    ):
        with pytest.raises(CorruptionError) as expected:
            json_text(stored)
        tracemalloc.start()
        with pytest.raises(DamagedRowError) as found:
            decode_column.texts(COLUMN, ByteStrings.of([good, b"", stored, good, b"\x05"]))
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert (found.value.row, str(found.value)) == (2, str(expected.value))
        assert peak < 2 << 20


def test_documents_that_the_fast_path_leaves_keep_their_rows():
    deep = stored_json([])
    for _ in range(300):
        deep = array(1, struct.pack("<BI", ARRAY, 13), deep[1:])
    documents = [stored_json([1]), deep, b"", stored_json("\u2029"), stored_json({"a": None})]
    assert left_after_comparing(documents) == [1, 3]
    found = decode_column.texts(COLUMN, ByteStrings.of(documents)).tolist()
    assert found == [each and json_text(each).encode() for each in documents]


@pytest.mark.parametrize(("number", "is_whole"), [(10.0, True), (10.5, False), (1e21, False)])
def test_a_whole_double_is_reported(number, is_whole):
    assert json_texts(ByteStrings.of([stored_json([1, number])])).has_whole_real == is_whole
