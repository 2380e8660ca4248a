"""Tests rewriting the IDs in rows and index entries. See tests/system/real_tikv for real TiDB."""

from __future__ import annotations

import random
import struct

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.tidb.rewrite.rewrite_entries import EntryIds
from bkctl.tidb.rewrite.rewrite_rows import RowIds, without_checksums
from bkctl.tidb.values.encode_value import StoredValue
from tests.support.soak import rounds
from tests.tidb.made import number, row_v1, row_v2

_DEFAULT = StoredValue(b"new", b"\x02\x06new")


def rewritten(renumber, values: list[bytes]) -> list[bytes]:
    """Rewrite a batch, and check that the input is left unchanged."""
    batch = ByteStrings.of(values)
    batch.data = batch.data.copy()
    found = renumber(batch).tolist()
    assert batch.tolist() == values
    return found


def random_row(draw: random.Random, ids: list[int]) -> dict[int, bytes | None]:
    row = {
        each: draw.choice((None, b"", draw.randbytes(draw.randint(1, 40))))
        for each in sorted(draw.sample(ids, draw.randint(0, len(ids))))
    }
    if row and draw.random() < 0.03:
        row[min(row)] = bytes(draw.randint(65_500, 65_540))
    return row


def with_checksum(row: bytes) -> bytes:
    return row[:1] + bytes([row[1] | 2]) + row[2:] + b"\x01" + bytes(4)


def test_columns_are_renumbered_removed_and_filled() -> None:
    for seed in range(rounds(120, soak=20_000)):
        draw = random.Random(seed)
        old_ids = draw.sample(range(1, draw.choice((9, 255, 700))), draw.randint(1, 8))
        kept = draw.sample(old_ids, draw.randint(0, len(old_ids)))
        ids = dict(zip(kept, draw.sample(range(1, draw.choice((9, 400))), len(kept)), strict=True))
        filled = draw.sample([*ids.values(), 401], draw.randint(0, min(3, len(ids) + 1)))
        defaults = {each: draw.choice((None, b"new")) for each in filled}
        fills = {each: value and _DEFAULT for each, value in defaults.items()}
        encoders = draw.choice(([row_v2], [row_v1, row_v2]))
        stored, expected = [], []
        for _ in range(draw.choice((1, 40))):
            row, encode = random_row(draw, old_ids), draw.choice(encoders)
            new = {ids[each]: value for each, value in row.items() if each in ids}
            new |= {each: value for each, value in defaults.items() if each not in new}
            has_checksum = encode is row_v2 and draw.random() < 0.2
            stored.append(with_checksum(encode(row)) if has_checksum else encode(row) or b"\0")
            expected.append(encode(new) or b"\0")
        assert rewritten(RowIds(ids, fills).renumber, stored) == expected, seed


@pytest.mark.parametrize("ids", [{4: 2}, {4: 4}])
def test_index_entries_get_new_column_and_partition_ids(ids: dict[int, int]) -> None:
    restored, moved = row_v2({4: b"Text"}), row_v2({ids[4]: b"Text"})
    handle = b"\x7f" + struct.pack(">H", 300) + b"\x80" * 300
    old, new = b"\x7e" + number(77), b"\x7e" + number(5001)
    cases = [
        (b"0", b"0"),
        (bytes(8), bytes(8)),
        (b"\x08" + restored + bytes(8), b"\x08" + moved + bytes(8)),
        (b"\0\x7d\x01" + handle + restored, b"\0\x7d\x01" + handle + moved),
        (b"\x08" + old + bytes(8), b"\x08" + new + bytes(8)),
        (b"\x08\x7e" + number(5001) + bytes(8), b"\x08\x7e" + number(3) + bytes(8)),
        (b"\0\x7d\x01" + handle + old + restored, b"\0\x7d\x01" + handle + new + moved),
        *(
            (b"\x08\x7e" + number(unknown) + bytes(8), b"\x08\x7e" + number(0) + bytes(8))
            for unknown in (3, 78, 6000)
        ),
        (b"\x09" + b"\x7e\x7f\x80" * 3, b"\x09" + b"\x7e\x7f\x80" * 3),
        (b"\0\x7d\x01" + handle, b"\0\x7d\x01" + handle),
    ]
    entries = EntryIds(ids, {5001: 3, 77: 5001})
    for batch in (cases, *([case] for case in cases)):
        assert rewritten(entries.renumber, [each for each, _ in batch]) == [e for _, e in batch]
    with pytest.raises(CorruptionError, match="truncated"):
        rewritten(entries.renumber, [b"\0" + handle[:-1]])


def test_row_checksums_are_removed() -> None:
    draw = random.Random(2)
    rows = [row_v2(random_row(draw, [1, 2, 3, 300])) for _ in range(200)]
    stored = [draw.choice((row, with_checksum(row))) for row in rows]
    others = [row_v1({1: b"a"}), b"\0", b""]
    assert rewritten(without_checksums, stored + others) == rows + others
    with pytest.raises(CorruptionError, match="truncated"):
        rewritten(without_checksums, [with_checksum(row_v2({1: b"long value"}))[:-8]])


@pytest.mark.parametrize(
    "row",
    [
        b"\x80",
        b"\x80\0\x02\0\0\0\x01",
        b"\x80\0\x01\0\0\0\x01\x02\0a",
        b"\x80\0\x02\0\0\0\x01\x02\x02\0\x01\0ab",
        b"\x08\x02",
        b"\x05",
        b"\x08\x02\xee",
    ],
)
def test_a_malformed_row_raises_corruption_error(row: bytes) -> None:
    with pytest.raises(CorruptionError):
        rewritten(RowIds({1: 1}, {}).renumber, [row, row_v2({1: bytes(50)})])
