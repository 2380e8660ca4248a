"""Test that the row of an index entry is found in every layout of keys and values."""

from __future__ import annotations

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.tidb.row.index_entries import row_keys
from bkctl.tidb.schema.table_info import read_model
from tests.tidb.made import eb, index, index_key, number, row_key, row_v2, table_info

RESTORED = row_v2({2: b"Text"})
DECIMAL = b"\x06\x05\x02\x80\x01\x32"
VALUES = (b"\x00", b"\x03" + number(5), b"\x01" + eb(b""), b"\x01" + eb(b"\xff" * 20), DECIMAL)


def rows_of(entries: list[tuple[bytes, bytes]], *, is_global: bool = False, **more: object):
    table = read_model(
        table_info(7, "t", index_info=[index(1, "i", is_global=is_global)], **more), ""
    )
    keys = ByteStrings.of([index_key(7, 1, key) for key, _ in entries])
    values = ByteStrings.of([value for _, value in entries])
    return row_keys(table, table.indexes[0], keys, values).tolist()


def test_integer_handles() -> None:
    in_key, in_value = b"\x03" + number(-2), (-2).to_bytes(8, "big", signed=True)
    entries = [
        entry
        for each in VALUES
        for entry in (
            (each + in_key, b"0"),
            (each + in_key, b"\x00" + RESTORED),
            (each, in_value),
            (each, b"\x08" + RESTORED + in_value),
        )
    ]
    assert rows_of(entries) == [row_key(7, number(-2))] * len(entries)


def test_common_handles() -> None:
    handle = b"\x01" + eb(b"key") + b"\x03" + number(1)
    field = b"\x7f" + len(handle).to_bytes(2, "big") + handle
    entries = [
        entry
        for each in VALUES
        for entry in (
            (each + handle, b"0"),
            (each + handle, b"\x00\x7d\x01"),
            (each + handle, b"\x00\x7d\x01" + RESTORED),
            (each, b"\x00" + field),
            (each, b"\x00\x7d\x01" + field + RESTORED),
        )
    ]
    assert rows_of(entries, pk_is_handle=False, is_common_handle=True) == [
        row_key(7, handle)
    ] * len(entries)


def test_a_global_index_points_into_partitions() -> None:
    entries = [
        (VALUES[1], b"\x08\x7e" + number(8) + (3).to_bytes(8, "big")),
        (b"\x00\x03" + number(4), b"\x00\x7e" + number(9)),
    ]
    assert rows_of(entries, is_global=True) == [row_key(8, number(3)), row_key(9, number(4))]


def test_an_entry_without_a_handle_is_corrupt() -> None:
    with pytest.raises(CorruptionError, match="no valid handle"):
        rows_of([(b"\x00", b"0")])
