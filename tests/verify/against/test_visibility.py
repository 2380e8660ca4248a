"""Tests the visibility of a chain's records against parsing them one at a time."""

from __future__ import annotations

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.codec.tso import compose
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.raw_value import parse_raw_value
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL, API_V2, expired_by
from bkctl.verify.against.compare_chain import visible_records
from bkctl.verify.against.segments import SnapshotSpec

NOW = 1_700_000_000
END_TS = compose(NOW * 1000)
EXPIRIES = [b"", *(each.to_bytes(8, "big") for each in (0, 1, NOW, NOW + 1, (1 << 64) - 1))]
VALUES = [
    value + expiry + flags
    for value in (b"", b"v")
    for expiry in EXPIRIES
    for flags in (b"", b"\0", b"\1", b"\2", b"\3", b"\4")
]


def test_puts_and_empty_write_records_are_visible() -> None:
    snapshot = SnapshotSpec(0, END_TS, is_raw=False)
    found = visible_records(snapshot, ByteStrings.of([b"P\5", b"D\5", b""]))
    assert found.tolist() == [True, False, True]


@pytest.mark.parametrize("api_version", [API_V1, API_V1TTL, API_V2])
def test_rawkv_values_are_visible_unless_deleted_or_expired(api_version: int) -> None:
    snapshot = SnapshotSpec(0, END_TS, is_raw=True, api_version=api_version)
    expected: dict[bytes, bool] = {}
    for value in VALUES:
        try:
            parsed = parse_raw_value(value, api_version)
        except CorruptionError:
            with pytest.raises(CorruptionError):
                visible_records(snapshot, ByteStrings.of([*expected, value]))
        else:
            has_expired = parsed.has_expired(expired_by(END_TS, api_version))
            expected[value] = not (parsed.is_deleted or has_expired)
    for values in ([], [bytes(8)], list(expected)):
        found = visible_records(snapshot, ByteStrings.of(values))
        assert found.tolist() == [expected[value] for value in values]
