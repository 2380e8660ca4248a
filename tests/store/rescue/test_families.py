"""Finding the IDs of the column families without a MANIFEST."""

from __future__ import annotations

import pytest

from bkctl.codec.varint import encode_uvarint
from bkctl.store.rescue.families import assign_ids, family_of_record

KEY = b"zkey\0\0\0\0\0\xfa"
AT_100 = KEY + (100 ^ (2**64 - 1)).to_bytes(8, "big")


@pytest.mark.parametrize(
    ("key", "value", "family"),
    [
        (b"\x01\x03region", b"state", "raft"),
        (KEY, b"Pprimary", "lock"),
        (AT_100, b"P" + encode_uvarint(99), "write"),
        (AT_100, b"Plain text", "default"),
        (AT_100, b"P\xff", "default"),
        (KEY, b"", "default"),
    ],
)
def test_a_record_suggests_its_column_family(key: bytes, value: bytes, family: str) -> None:
    assert family_of_record(key, value) == family


def test_an_options_file_that_lost_a_section_does_not_shift_the_ids() -> None:
    in_wal = {1: "raft", 2: "write", 3: "lock"}
    found = assign_ids({}, ["default", "write", "lock"], in_wal, ())
    assert found == {0: "default", **in_wal}


def test_an_added_family_does_not_take_an_id_that_the_wal_uses() -> None:
    found = assign_ids({2: "write"}, [], {1: "write"}, ())
    assert found == {0: "default", 2: "write", 3: "lock", 4: "raft"}
