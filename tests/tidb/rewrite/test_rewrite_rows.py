"""Tests rewriting the IDs in rows and index entries. See tests/system/real_tikv for real TiDB."""

from __future__ import annotations

import random
import struct

import pytest

from bkctl.errors import CorruptionError
from bkctl.tidb.rewrite.rewrite_rows import EntryIds, RowIds, without_checksum
from bkctl.tidb.values.encode_value import StoredValue
from tests.tidb.made import number, row_v1, row_v2


@pytest.mark.parametrize("encode", [row_v1, row_v2])
def test_mapped_columns_get_new_ids_and_unmapped_ones_are_removed(encode: object) -> None:
    assert callable(encode)
    draw = random.Random(4)
    for _ in range(300):
        old_ids = draw.sample(range(1, draw.choice((9, 255, 700))), draw.randint(1, 8))
        row = {each: draw.choice((None, b"", draw.randbytes(9))) for each in sorted(old_ids)}
        if draw.random() < 0.05:
            row[old_ids[0]] = bytes(70_000)
        kept = draw.sample(old_ids, draw.randint(0, len(old_ids)))
        ids = dict(zip(kept, draw.sample(range(1, 400), len(kept)), strict=True))
        expected = encode({ids[each]: value for each, value in row.items() if each in ids})
        assert RowIds(ids, {}).renumber(encode(row)) == (expected or b"\0")


@pytest.mark.parametrize("encode", [row_v1, row_v2])
def test_rows_older_than_a_column_get_its_default(encode: object) -> None:
    assert callable(encode)
    fills = {5: StoredValue(b"new", b"\x02\x06new"), 6: None}
    rows = RowIds({1: 2, 3: 5}, fills)
    assert rows.renumber(encode({1: b"a"})) == encode({2: b"a", 5: b"new", 6: None})
    assert rows.renumber(encode({1: b"a", 3: None})) == encode({2: b"a", 5: None, 6: None})


def test_index_entries_get_new_column_and_partition_ids() -> None:
    restored, moved = row_v2({4: b"Text"}), row_v2({2: b"Text"})
    handle = b"\x7f" + struct.pack(">H", 5) + b"clust"
    entries = EntryIds({4: 2}, {77: 5001})
    for old, new in (
        (b"0", b"0"),
        (bytes(8), bytes(8)),
        (b"\x08" + restored + bytes(8), b"\x08" + moved + bytes(8)),
        (b"\0\x7d\x01" + handle + restored, b"\0\x7d\x01" + handle + moved),
        (b"\x08\x7e" + number(77) + bytes(8), b"\x08\x7e" + number(5001) + bytes(8)),
        (b"\0\x7d\x01" + handle, b"\0\x7d\x01" + handle),
    ):
        assert entries.renumber(old) == new
    with pytest.raises(CorruptionError, match="partition"):
        entries.renumber(b"\x08\x7e" + number(78) + bytes(8))


def test_row_checksums_are_removed() -> None:
    row = row_v2({1: b"a", 2: None, 3: b"bc"})
    with_sum = row[:1] + b"\x02" + row[2:] + b"\x01" + bytes(4)
    assert without_checksum(with_sum) == row
    assert without_checksum(row) == row
    assert RowIds({1: 1, 2: 2, 3: 3}, {}).renumber(with_sum) == row


@pytest.mark.parametrize(
    "row", [b"\x80", b"\x80\0\x02\0\0\0\x01", b"\x08\x02", b"\x05", b"\x08\x02\xee"]
)
def test_a_malformed_row_raises_corruption_error(row: bytes) -> None:
    with pytest.raises(CorruptionError):
        RowIds({1: 1}, {}).renumber(row)
