import pytest
from hypothesis import given
from hypothesis import strategies as st

from bkctl.codec.memcomparable import decode, encode
from bkctl.errors import CorruptionError

VECTORS = [
    ("", "0000000000000000F7"),
    ("00", "0000000000000000F8"),
    ("010203", "0102030000000000FA"),
    ("01020300", "0102030000000000FB"),
    ("0000000000000000", "0000000000000000FF0000000000000000F7"),
    ("010203040506070809", "0102030405060708FF0900000000000000F8"),
]


@pytest.mark.parametrize(("raw", "encoded"), VECTORS)
def test_published_vectors_encode_and_decode(raw: str, encoded: str) -> None:
    assert encode(bytes.fromhex(raw)).hex().upper() == encoded
    assert decode(bytes.fromhex(encoded)).hex() == raw


@given(st.binary(max_size=40))
def test_decode_undoes_encode(raw_key: bytes) -> None:
    assert decode(encode(raw_key)) == raw_key


@given(st.binary(max_size=20), st.binary(max_size=20), st.binary(max_size=9))
def test_sort_order_is_preserved_with_any_suffix(one: bytes, other: bytes, suffix: bytes) -> None:
    if one < other:
        assert encode(one) + suffix < encode(other)


@pytest.mark.parametrize(
    ("encoded", "reason"),
    [
        ("", "the last group is missing"),
        ("0102030405060708FF", "the last group is missing"),
        ("01020304", "a group is truncated"),
        ("0102030405060708FF0102", "a group is truncated"),
        ("0000000000000000F6", "an invalid marker"),
        ("000000000000000000", "an invalid marker"),
        ("0102030000000001FA", "the padding is not zero"),
        ("0000000000000001F7", "the padding is not zero"),
        ("0102030000000000FA00", "bytes after the last group"),
        ("0102030000000000FA0102030000000000FA", "bytes after the last group"),
    ],
)
def test_anything_but_one_complete_encoded_key_is_refused(encoded: str, reason: str) -> None:
    with pytest.raises(CorruptionError, match=reason):
        decode(bytes.fromhex(encoded))


@given(st.binary(max_size=40))
def test_each_key_has_only_one_valid_encoding(encoded_key: bytes) -> None:
    try:
        raw_key = decode(encoded_key)
    except CorruptionError:
        return
    assert encode(raw_key) == encoded_key
