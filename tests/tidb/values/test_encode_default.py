"""Tests the default value that older rows get for a column that was added later."""

from __future__ import annotations

import base64
from typing import Any

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.errors import UsageError
from bkctl.tidb.schema.table_info import read_model
from bkctl.tidb.values.table_decoder import shown_rows
from tests.tidb import made
from tests.tidb.sql_values import (
    BIT,
    CHAR,
    DATE,
    DATETIME,
    DECIMAL,
    DOUBLE,
    ENUM,
    FLOAT,
    JSON,
    SET,
    TEXT,
    TIME,
    TIMESTAMP,
    UNSIGNED,
    VARCHAR,
    VECTOR,
    YEAR,
)

INT, BINARY = 3, {"Charset": "binary"}


def shown(kind: int, default: str, length: int = -1, decimals: int = -1, **more: Any) -> object:
    """Return the text of a column's value in a row that does not store the column."""
    column = made.column(2, "v", kind=kind)
    column["type"] |= {"Flen": length, "Decimal": decimals, **more}
    column["origin_default"] = default
    if kind == BIT:
        column["origin_default_bit"] = base64.b64encode(default.encode()).decode()
    table = made.table_info(1, "t", cols=[made.column(1, "id", 3, 8), column])
    row = [ByteStrings.of([each]) for each in (made.number(7), made.row_v2({}))]
    (found,) = shown_rows(read_model(table, "t"), *row)
    assert found["id"] == b"7"
    return found["v"]


@pytest.mark.parametrize(
    ("kind", "default", "text"),
    [
        (INT, "-2.5", "-3"),
        (INT, " 1e3 ", "1000"),
        (INT, "1.4999", "1"),
        (YEAR, "70", "1970"),
        (YEAR, "5", "2005"),
        (YEAR, "0", "2000"),
        (YEAR, "0000", "0000"),
        (YEAR, "2155", "2155"),
        (DOUBLE, "-0.0", "0"),
        (DOUBLE, "0.00000000000000000001", "1e-20"),
        (FLOAT, "16777217", "16777216"),
        (DATE, "20-1-2", "2020-01-02"),
        (DATE, "2020.1.2", "2020-01-02"),
        (DATE, "20200102", "2020-01-02"),
        (DATE, "700102", "1970-01-02"),
        (DATE, "20200102030405", "2020-01-02"),
        (DATE, "99-1-2 3:4:5.6", "1999-01-02"),
        (DATE, "2020-12-31T10:11:12", "2020-12-31"),
        (DATE, "0000-00-00", "0000-00-00"),
        (DATETIME, "2020-02-29 01:02:03", "2020-02-29 01:02:03"),
        (TIMESTAMP, "0000-00-00 00:00:00", "0000-00-00 00:00:00"),
        (TIME, "-838:59:59", "-838:59:59"),
        (CHAR, " a  ", " a"),
        (VARCHAR, "a  ", "a  "),
        (TEXT, "", ""),
        (JSON, "null", "null"),
        (JSON, '{"b": [1, -2.50, true], "a": "ü"}', '{"a": "ü", "b": [1, -2.5, true]}'),
        (JSON, "18446744073709551615", "18446744073709551615"),
        (VECTOR, "[1,0.5]", "[1,0.5]"),
    ],
)
def test_a_default_is_cast_as_an_insert_would(kind: int, default: str, text: str) -> None:
    assert shown(kind, default) == text.encode()


def test_defaults_are_rounded_to_the_precision_of_the_column() -> None:
    assert shown(DECIMAL, "1.005", 5, 2) == b"1.01"
    assert shown(DECIMAL, "-0.001", 5, 2) == b"0.00"
    assert shown(DECIMAL, "1", 65, 30) == b"1." + b"0" * 30
    assert shown(DOUBLE, "1.235", 9, 2) == b"1.24"
    assert shown(FLOAT, "0.25", 5, 1) == b"0.2"
    assert shown(DATETIME, "2020-01-01 00:00:00.25", 22, 2) == b"2020-01-01 00:00:00.25"
    assert shown(TIME, "-00:00:00.500000", 17, 6) == b"-00:00:00.500000"
    assert shown(INT, "4294967295", 10, 0, Flag=UNSIGNED) == b"4294967295"


def test_binary_defaults_are_padded_or_truncated() -> None:
    assert shown(CHAR, "ab", 4, **BINARY) == b"ab\0\0"
    assert shown(CHAR, "\ufffd\0\0", 3, **BINARY) == b"\xef\xbf\xbd"
    assert shown(VARCHAR, "ab ", 9, **BINARY) == b"ab "


@pytest.mark.parametrize(
    ("width", "default", "number"),
    [
        (9, "\x01,", 300),
        (9, "", 0),
        (1, "1", 1),
        (1, "false", 0),
        (8, "1", 49),
        # What looks like a literal of bits is taken for one.
        (8, "b", 0),
        (40, "0b101", 5),
        (64, "b'10", 2),
        (16, "b2", 0x6232),
    ],
)
def test_bit_defaults_are_parsed_as_bytes_or_bit_literals(
    width: int, default: str, number: int
) -> None:
    found = shown(BIT, default, width)
    assert found == number.to_bytes((width + 7) // 8, "big")


def test_enum_and_set_defaults_are_matched_to_column_members() -> None:
    names = {"Elems": ["a", "b", ""]}
    assert shown(ENUM, "b", **names) == b"b"
    assert shown(ENUM, "", **names) == b""
    assert shown(SET, "b,a", **names) == b"a,b"
    assert shown(SET, "a,", **names) == b"a,"
    assert shown(SET, "", **names) == b""


def test_an_invalid_default_is_reported_with_its_column_name() -> None:
    with pytest.raises(UsageError, match="column 'v' was added with the default 'soon'"):
        shown(DATETIME, "soon")
