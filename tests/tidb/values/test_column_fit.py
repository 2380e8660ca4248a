"""Tests of which old values fit a column that was modified under its ID."""

import pytest
from msgspec.structs import replace

from bkctl.tidb.schema.table_info import (
    BECOMES_NOT_NULL,
    NOT_NULL,
    PUBLIC,
    UNSIGNED,
    Column,
    FieldType,
    Name,
)
from bkctl.tidb.values.column_fit import fits, is_narrowed, may_be_misread
from bkctl.tidb.values.decode_column import DOUBLE, FLOAT, INT24, LONG, LONGLONG, TINY

VARCHAR, TINYTEXT, CHAR = 15, 249, 254


def column(kind, length=-1, flags=0, decimals=-1, charset="utf8mb4", **more):
    return Column(2, Name("c"), FieldType(kind, flags, length, decimals, charset), PUBLIC, **more)


@pytest.mark.parametrize(
    ("old", "new", "kept", "excluded"),
    [
        (column(LONGLONG), column(LONG), ["-2147483648", "2147483647"], ["2147483648"]),
        (column(LONG), column(INT24), ["-8388608", None], ["-8388609", "8388608"]),
        (column(LONG, flags=UNSIGNED), column(TINY, flags=UNSIGNED), ["0", "255"], ["256", "-1"]),
        (column(VARCHAR, 9), column(VARCHAR, 2), ["éé", "a "], ["abc", "ab "]),
        (column(VARCHAR, 9), column(CHAR, 20), [" a", "a\t", ""], ["a ", " "]),
        (column(CHAR, 9), column(VARCHAR, 2), ["ab"], ["abc"]),
        (column(VARCHAR, 200), column(TINYTEXT, 255), ["é" * 127], ["é" * 128]),
        (column(TINYTEXT, 255), column(CHAR, 255, charset="binary"), ["a" * 255], ["a"]),
        (column(DOUBLE), column(DOUBLE, 24, decimals=2), ["0.25", "1e22"], ["0.125", "2e22"]),
        (column(FLOAT), column(FLOAT, 12, decimals=1), ["0.10000000149011612e0"], ["0.25"]),
        (column(LONG), column(LONG, flags=NOT_NULL), ["1"], [None]),
        (column(LONG), column(LONG, flags=BECOMES_NOT_NULL), ["1"], [None]),
        (column(LONG), column(LONG, changing_type=column(TINY).type), ["127"], ["128"]),
    ],
)
def test_narrowed_column_excludes_only_the_values_that_it_would_change(old, new, kept, excluded):
    assert is_narrowed(old, new)
    found = [each for each in kept + excluded if fits(None if each is None else each.encode(), new)]
    assert found == kept


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (column(INT24), column(LONG)),
        (column(LONG, 11), column(LONG, 2)),
        (column(LONG, flags=NOT_NULL), column(LONG)),
        (column(CHAR, 9), column(CHAR, 9)),
        (column(CHAR, 9), column(VARCHAR, 9)),
        (column(VARCHAR, 63), column(TINYTEXT, 255)),
        (column(DOUBLE, 9, decimals=2), column(DOUBLE)),
    ],
)
def test_widened_column_needs_no_check(old, new):
    assert not is_narrowed(old, new)
    assert not may_be_misread(old, new)


def test_rows_can_be_misread_after_a_change_of_their_default_or_of_the_top_bit():
    wide = column(LONGLONG, flags=UNSIGNED)
    assert may_be_misread(wide, replace(wide, origin_default="7"))
    assert may_be_misread(wide, column(LONG, flags=UNSIGNED))
    assert not may_be_misread(column(LONGLONG), column(LONG))
