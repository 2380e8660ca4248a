"""Tests JSON edge cases that the randomly generated tables do not cover."""

from __future__ import annotations

import struct

import pytest

from bkctl.errors import CorruptionError
from bkctl.tidb.values.json_text import json_for_loading, json_text
from tests.tidb.sql_json import ARRAY, DATE, OPAQUE, Special, stored_json


@pytest.mark.parametrize("depth", [200, 9000])
def test_deeply_nested_documents_are_decoded(depth: int) -> None:
    stored = stored_json([])
    for _ in range(depth):
        stored = bytes([ARRAY]) + struct.pack("<IIBI", 1, 12 + len(stored), ARRAY, 13) + stored[1:]
    assert json_text(stored) == "[" * (depth + 1) + "]" * (depth + 1)


def test_a_self_referencing_document_is_reported_as_corrupt() -> None:
    itself = struct.pack("<BI", ARRAY, 0)
    for count in (1, 2, 1000):
        stored = bytes([ARRAY]) + struct.pack("<II", count, 8 + 5 * count) + itself * count
        with pytest.raises(CorruptionError, match="JSON document is truncated"):
            json_text(stored)


def test_overlapping_strings_are_reported_as_corrupt() -> None:
    stored = stored_json(["x" * 1000, "y"] * 50)
    (first,) = struct.unpack_from("<I", stored, 10)
    again = b"".join(struct.pack("<BI", 12, first) for _ in range(100))
    with pytest.raises(CorruptionError, match="JSON document is truncated"):
        json_text(stored[:9] + again + stored[509:])


def test_a_double_stays_a_double_in_text_for_loading() -> None:
    stored = stored_json([10.0, 10, -0.0, 1e16, 1e21, 1.5, "10"])
    assert json_text(stored) == '[10, 10, -0, 10000000000000000, 1e+21, 1.5, "10"]'
    assert json_for_loading(stored) == (
        '[10.0, 10, -0.0, 10000000000000000.0, 1e+21, 1.5, "10"]',
        [],
    )


def test_dates_and_binary_strings_are_listed_with_their_paths() -> None:
    date = Special(DATE, struct.pack("<Q", 2020 << 50 | 1 << 46 | 2 << 41), "2020-01-02")
    binary = Special(OPAQUE, b"\xfd\x02\x00\xff", "base64:type253:AP8=")
    stored = stored_json({' a"': [None, date], "b": binary, "c": "2020-01-02", "d": {}})
    text, typed = json_for_loading(stored)
    assert text == json_text(stored)
    assert dict(typed) == {'$." a\\""[1]': "CAST('2020-01-02' AS DATE)", '$."b"': "x'00ff'"}
