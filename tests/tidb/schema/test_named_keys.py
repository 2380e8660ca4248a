"""Tests parsing keys that are written with table names, such as `shop.orders_r7`."""

from __future__ import annotations

import json

import pytest

from bkctl.errors import UsageError
from bkctl.tidb.schema.meta_reader import TableInfo, read_database, read_table
from bkctl.tidb.schema.named_keys import NamedKeys
from bkctl.tidb.schema.table_names import TableNames
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.keys import key_text
from tests.tidb.made import (
    eb,
    index,
    index_key,
    name_of,
    number,
    partitioned,
    row_key,
    table_info,
)


def table(database: str, table_id: int, name: str, **more: object) -> TableInfo:
    about = read_database(json.dumps({"id": 1, "db_name": name_of(database)}).encode())
    return read_table(about, json.dumps(table_info(table_id, name, **more)).encode())


def of_table(table_id: int) -> bytes:
    return row_key(table_id, b"")[:9]


TABLES = [
    table("shop", 5, "Orders", index_info=[index(2, "by"), index(1, "by_day")]),
    table("shop", 6, "parts", partition=partitioned([7, 8])),
    table("shop", 9, "apart", partition=partitioned([10, 12])),
    table("shop", 13, "words", pk_is_handle=False, is_common_handle=True),
    table("Ünï-db", 14, "Tab.le 表"),
]
CLUSTERED = b"\x01" + eb(b"key")


@pytest.mark.parametrize(
    ("text", "raw_key"),
    [
        ("shop.orders", of_table(5)),
        ("SHOP.ORDERS_r-7", row_key(5, number(-7))),
        ("shop.Orders_r", row_key(5, b"")),
        ("shop.Orders_r_end", row_key(5, b"\xff" * 9)),
        ("shop.Orders:BY", index_key(5, 2, b"")),
        ("shop.Orders:by_day", index_key(5, 1, b"")),
        ("shop.Orders:by_0380", index_key(5, 2, b"\x03\x80")),
        ("shop.Orders_i9_0380", index_key(5, 9, b"\x03\x80")),
        ("shop.parts/p1_r3", row_key(8, number(3))),
        (f"shop.words_r_{CLUSTERED.hex()}", row_key(13, CLUSTERED)),
        ("ünï-DB.tab.le 表_r1", row_key(14, number(1))),
    ],
)
def test_table_names_in_keys_are_case_insensitive(text: str, raw_key: bytes) -> None:
    assert NamedKeys(TABLES).key(text) == raw_key


@pytest.mark.parametrize(
    "raw_key",
    [
        of_table(5),
        row_key(5, number(7)),
        row_key(5, b"\xff" * 9),
        index_key(5, 1, b"\x03\x80"),
        index_key(5, 3, b"\x03\x80"),
        row_key(8, number(7)),
        row_key(13, CLUSTERED),
        row_key(14, number(7)),
    ],
)
def test_a_displayed_key_parses_back_to_the_same_key(raw_key: bytes) -> None:
    naming.use(TableNames.of(TABLES))
    try:
        shown = key_text(raw_key)
    finally:
        naming.use(None)
    assert "." in shown
    assert NamedKeys(TABLES).key(shown) == raw_key


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("shop.other_r7", "not a key of any known table"),
        ("shop.orders7", "not a key of any known table"),
        ("shop.orders_rx", "not a key of any known table"),
        ("shop.orders:none", "not a key of any known table"),
        ("shop.parts_r3", "in partitions; take one of them, 'shop.parts/P0_r3'"),
        ("shop.words_r7", "clustered and not an integer"),
        ("shop.words_rkey", "clustered and not an integer"),
    ],
)
def test_an_invalid_key_is_refused_with_the_cause(text: str, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        NamedKeys(TABLES).key(text)


def test_a_key_that_matches_two_tables_is_refused() -> None:
    """Names may have dots: one is `b.c` of `a`, the other `c` of `a.b`."""
    names = NamedKeys([table("a", 5, "b.c"), table("a.b", 7, "c")])
    with pytest.raises(UsageError, match="write t5_r1 or t7_r1"):
        names.key("a.b.c_r1")
    names = NamedKeys([table("a", 5, "b"), table("a", 7, "b_r1")])
    with pytest.raises(UsageError, match="write t5_r1 or t7"):
        names.key("a.b_r1")


def test_a_table_partition_or_index_name_gives_its_key_range() -> None:
    names = NamedKeys(TABLES)
    assert names.key_range("shop.Orders") == (of_table(5), of_table(6))
    assert names.key_range("shop.Orders_r") == (row_key(5, b""), row_key(5, b"\xff" * 9))
    assert names.key_range("shop.Orders:by") == (index_key(5, 2, b""), index_key(5, 2, b"\xff" * 9))
    assert names.key_range("shop.parts") == (of_table(6), of_table(9))
    assert names.key_range("shop.parts/P0") == (of_table(7), of_table(8))
    assert names.key_range("shop.Orders_r7") is None
    with pytest.raises(UsageError, match=r"take one of them, 'shop\.apart/P0'"):
        names.key_range("shop.apart")
