"""Test that untrusted JSON is parsed as the `json` module parses it, within the size limits."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bkctl.codec.stream import ByteStream
from bkctl.codec.text.json_text import RawList, loads, read_members
from tests.support.soak import rounds

SCALARS = st.none() | st.booleans() | st.integers(0, 1 << 64) | st.text(max_size=20)
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=9), inner),
    max_leaves=12,
)


def members(data: bytes, list_bytes: int = 1 << 20, piece: int = 1 << 20) -> dict[str, Any]:
    """Parse a JSON object in chunks of `piece` bytes; return its members with lists decoded."""

    def read_at(offset: int, length: int) -> bytes:
        return data[offset : offset + length]

    stream = ByteStream(read_at, 0, len(data), piece_size=piece)
    return {
        name: [each for some in value.batches() for each in some]
        if isinstance(value, RawList)
        else value
        for name, value in read_members(stream, list_bytes)
    }


@pytest.mark.thorough
@settings(max_examples=rounds(30, soak=1000))
@given(st.dictionaries(st.text(max_size=9), VALUES), st.sampled_from([None, 2]), st.integers(1, 9))
def test_objects_are_parsed_as_by_the_json_module(
    document: dict[str, Any], indent: int | None, piece: int
) -> None:
    for ascii_only in (True, False):
        data = json.dumps(document, indent=indent, ensure_ascii=ascii_only).encode()
        assert members(data, piece=piece) == document


@pytest.mark.parametrize(
    "text",
    [
        "", "[]", "{", '{"a"', '{"a":', '{"a":1', '{"a":1,', '{"a":1,}', '{"a":}', '{"a" 1}',
        '{"a":[1}', '{"a":[1,]}', '{"a":[,1]}', '{"a":[1 2]}', '{"a":1} x', "{1:2}", '{"a":"}',
        '{"a":{"b":1,}}', '{"a":[{"b"]}', '{"a":tru}', '{"a":]', '{"a":[{]}]}',
    ],
)  # fmt: skip
def test_a_document_that_is_not_an_object_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        members(text.encode())


@given(st.binary(max_size=40))
def test_bytes_are_accepted_or_refused_as_by_the_json_module(data: bytes) -> None:
    data = b'{"a":' + data + b"}"
    try:
        expected = json.loads(data)
    except ValueError:
        with pytest.raises(ValueError, match=r"."):
            members(data)
    else:
        assert isinstance(members(data), dict)
        assert set(expected) == set(members(data))


def test_long_lists_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bkctl.codec.text.json_text.MAX_ENTRIES", 100)
    data = b'{"long": [%s, 7], "short": [1, 2, 3], "n": 1}' % b", ".join([b"{}"] * 500)
    assert members(data, 100) == {"long": [], "short": [1, 2, 3], "n": 1}
    with pytest.raises(ValueError, match="more than 100 entries"):
        members(data)


@pytest.mark.parametrize(
    "text",
    [
        '{"a":' + "[" * 100_000,
        '{"a":' + '{"a":' * 100_000,
        '{"a":' + "9" * 10_000 + "}",
        '{"a":"' + "x" * (3 << 20),
        '{"a":"' + "x" * (3 << 20) + '"}',
        '{"a":{"b":[' + "1," * 200_000 + "1]}}",
        "{" + ",".join(f'"{n}":1' for n in range(2000)) + "}",
    ],
    ids=["lists", "objects", "digits", "open text", "text", "values", "members"],
)
def test_too_deep_or_too_long_values_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        members(text.encode())


def test_the_number_of_values_is_limited() -> None:
    assert loads(b"[1, 2, 3]", 3) == [1, 2, 3]
    with pytest.raises(ValueError, match="4 values, more than the limit of 3"):
        loads(b"[1, 2, 3, 4]", 3)
    with pytest.raises(ValueError, match="nested"):
        loads(b"[" * 90_000)
