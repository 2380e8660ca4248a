"""Decodes the rows of random tables, and compares them with the values that were encoded."""

from __future__ import annotations

import random

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.tidb.row.decode import DamagedRowError
from bkctl.tidb.schema.table_info import read_model
from bkctl.tidb.values.table_decoder import shown_rows
from tests.support.soak import rounds
from tests.tidb import made
from tests.tidb.made_rows import MadeRow, MadeTable
from tests.tidb.sql_values import MAKERS, UNSIGNED

TABLES = 25
"""So many in one test."""


def read(table: MadeTable, rows: list[MadeRow]) -> list[dict[str, bytes | None]]:
    handles = ByteStrings.of([row.handle for row in rows])
    stored = ByteStrings.of([row.stored for row in rows])
    return list(shown_rows(read_model(table.document, "t"), handles, stored))


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(rounds(8, soak=400)))
def test_each_row_is_formatted_as_sql_displays_it(seed: int) -> None:
    for number in range(TABLES):
        table = MadeTable(random.Random(f"{seed} {number}"))
        rows = [table.row() for _ in range(20)]
        for row, found in zip(rows, read(table, rows), strict=True):
            assert found == row.shown, (seed, number)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(rounds(3, soak=400)))
def test_a_corrupt_row_is_identified_and_does_not_affect_other_rows(seed: int) -> None:
    for number in range(TABLES):
        rng = random.Random(f"{seed} {number}")
        table = MadeTable(rng)
        rows = [table.row() for _ in range(6)]
        for _ in range(12):
            place = rng.randrange(len(rows))
            damaged = rows.copy()
            damaged[place] = change(rng, rows[place])
            assert others(table, damaged, place) in (
                "damaged",
                [row.shown for row in rows if row is not rows[place]],
            ), (seed, number)


def others(table: MadeTable, rows: list[MadeRow], place: int) -> object:
    """Decode the rows except that at `place`, or report which row is corrupt."""
    try:
        found = read(table, rows)
    except DamagedRowError as e:
        return "damaged" if e.row == place else e.row
    return found[:place] + found[place + 1 :]


def change(rng: random.Random, row: MadeRow) -> MadeRow:
    """Return a row whose key or value is randomly truncated or changed."""
    parts = [row.handle, row.stored]
    which = rng.random() < 0.8
    data = bytearray(parts[which])
    if rng.random() < 0.3:
        del data[rng.randrange(len(data) + 1) :]
    for _ in range(rng.choice((1, 1, 3))):
        if data:
            data[rng.randrange(min(len(data), rng.choice((8, 60, 5000))))] = rng.randrange(256)
    parts[which] = bytes(data)
    return MadeRow(*parts, row.shown)


@pytest.mark.parametrize("number", range(len(MAKERS)))
def test_empty_batches_and_all_null_columns_are_decoded(number: int) -> None:
    made_type = MAKERS[number](random.Random(number))
    column = made.column(2, "v") | {"type": made_type.fields}
    table = read_model(made.table_info(1, "t", cols=[made.column(1, "id", 3, 8), column]), "t")
    for stored in ([], [made.row_v2({2: None}), made.row_v2({})], [b"\0", made.row_v1({2: None})]):
        handles = [made.number(row) for row in range(len(stored))]
        found = list(shown_rows(table, ByteStrings.of(handles), ByteStrings.of(stored)))
        assert found == [{"id": b"%d" % row, "v": None} for row in range(len(stored))]


def test_out_of_range_integers_are_formatted_as_sql_displays_them() -> None:
    column = made.column(1, "v", UNSIGNED, 3)
    table = read_model(made.table_info(1, "t", cols=[column], pk_is_handle=False), "t")
    stored = ByteStrings.of([made.row_v2({1: b"\xff" * 8})])
    assert list(shown_rows(table, ByteStrings.of([made.number(1)]), stored)) == [{"v": b"-1"}]
