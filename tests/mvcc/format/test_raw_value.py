from __future__ import annotations

import pytest

from bkctl.errors import CorruptionError
from bkctl.mvcc.format.raw_value import RawValue, parse_raw_value
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL, API_V2

EXPIRY = (1_700_000_000).to_bytes(8, "big")


@pytest.mark.parametrize(
    ("stored", "api_version", "found"),
    [
        (b"", API_V1, RawValue(b"")),
        (b"value\x01", API_V1, RawValue(b"value\x01")),
        (b"value" + EXPIRY, API_V1TTL, RawValue(b"value", 1_700_000_000)),
        (bytes(8), API_V1TTL, RawValue(b"")),
        (b"value\x00", API_V2, RawValue(b"value")),
        (b"value" + EXPIRY + b"\x01", API_V2, RawValue(b"value", 1_700_000_000)),
        (b"\x02", API_V2, RawValue(b"", is_deleted=True)),
    ],
)
def test_value_is_parsed_into_its_fields(stored: bytes, api_version: int, found: RawValue) -> None:
    assert parse_raw_value(stored, api_version) == found


@pytest.mark.parametrize(
    ("stored", "api_version"),
    [(bytes(7), API_V1TTL), (b"", API_V2), (b"\x04", API_V2), (bytes(7) + b"\x01", API_V2)],
)
def test_value_of_another_api_version_is_corruption(stored: bytes, api_version: int) -> None:
    with pytest.raises(CorruptionError, match="does not end with the expiry or flags that API V"):
        parse_raw_value(stored, api_version)


def test_value_is_expired_in_the_second_of_its_expiry() -> None:
    assert RawValue(b"", 10).has_expired(10)
    assert not RawValue(b"", 10).has_expired(9)
    assert not RawValue(b"").has_expired(10)
    assert not RawValue(b"", 10).has_expired(None)
