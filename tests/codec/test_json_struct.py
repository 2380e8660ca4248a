"""Test which JSON values a struct's fields accept and which they reject."""

from __future__ import annotations

import json
from typing import Any

import pytest
from msgspec import Struct, field

from bkctl.codec.text.json_struct import Count, Hex, convert, decode, encode


class Thing(Struct, frozen=True, omit_defaults=True):
    key: Hex
    size: Count | None
    is_odd: bool = field(default=False, name="odd")
    parts: tuple[Count, ...] = ()


@pytest.mark.parametrize(
    ("thing", "text"),
    [
        (Thing(b"\x00z", (1 << 64) - 1), b'{"key": "007a", "size": 18446744073709551615}'),
        (
            Thing(b"", None, True, (0, 1)),
            b'{"key": "", "size": null, "odd": true, "parts": [0, 1]}',
        ),
    ],
)
def test_an_encoded_struct_decodes_unchanged(thing: Thing, text: bytes) -> None:
    assert encode(thing) == text
    assert decode(text, Thing) == thing
    assert type(decode(text, Thing).key) is bytes


@pytest.mark.parametrize(
    "changed",
    [
        *({"key": each} for each in (None, 1, "7", "zz", ["7a"], {})),
        *({"size": each} for each in (-1, 1 << 64, 10**40, 1.0, True, "1", [])),
        *({"parts": each} for each in (None, {}, "", [None], [-1], 1)),
        {"odd": 1},
    ],
    ids=str,
)
def test_values_that_do_not_match_the_field_types_are_refused(changed: dict[str, Any]) -> None:
    whole = {"key": "7a", "size": 1, "newer": "fields are passed over"}
    assert convert(whole, Thing) == Thing(b"z", 1)
    with pytest.raises(ValueError, match=next(iter(changed))):
        decode(json.dumps(whole | changed).encode(), Thing)


@pytest.mark.parametrize("text", [b"", b"[]", b"{}", b"null", b"[" * 90_000, b"\xff", b"[1,2,3,4]"])
def test_a_document_that_is_not_the_expected_object_is_refused(text: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        decode(text, Thing, 3)
