"""The conditions for key ranges, run by SQLite on rows whose keys are encoded here."""

import itertools
import json
import random
import re
import sqlite3

import pytest

from bkctl.tidb.ranges.row_ranges import Bound, RowFinder
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table
from bkctl.user_data import unmarked
from tests.support.soak import rounds
from tests.support.tidb.clustered_tables import (
    _PRIMARY,
    _UNSIGNED,
    KINDS,
    clustered,
    column,
    weight,
)
from tests.tidb import made
from tests.tidb.made import eb, index_key, number, row_key
from tests.tidb.ranges.ends import some_range


def finder(*documents):
    database = DatabaseInfo(1, "db", {})
    return RowFinder(read_table(database, json.dumps(each).encode()) for each in documents)


def select(database, where):
    where = re.sub(r"_utf8mb4 (x'\w*')", r"CAST(\1 AS TEXT)", where).replace("_utf8mb4 ", "")
    return {n for (n,) in database.execute(f"SELECT n FROM t WHERE {where}")}


@pytest.mark.parametrize("kind", KINDS)
def test_conditions_select_the_rows_of_the_keys(kind):
    chance, (_, values, encode) = random.Random(kind), KINDS[kind]
    database, keys = sqlite3.connect(":memory:"), {}
    database.create_function("CONCAT", -1, lambda *parts: "".join(parts))
    sort_key = weight if kind == "ci" else str.encode
    database.create_function("WEIGHT_STRING", 1, lambda v: None if v is None else sort_key(v))
    database.execute("CREATE TABLE t (n, a, b, c)")
    for n, (a, b) in enumerate(itertools.product(values, KINDS["int"][1])):
        c, handle = chance.choice([None, *values]), encode(a) + b"\3" + number(b)
        database.execute("INSERT INTO t VALUES (?, ?, ?, ?)", (n, a, b, c))
        keys[row_key(7, handle)] = None, n
        keys[index_key(7, 2, (b"\0" if c is None else encode(c)) + handle)] = "i", n
    rows, inexact, count = finder(clustered(kind)), 0, rounds(80, 5000)
    for _ in range(count):
        start, end = some_range(chance, sorted(keys))
        found = {each.index: each for each in rows.rows(start, end)}
        for name in (None, "i"):
            expected = {n for key, (own, n) in keys.items() if own == name and start <= key < end}
            each = found.get(name)
            selected = set() if each is None else select(database, each.where)
            assert selected >= expected, (start.hex(), end.hex(), each)
            assert selected == expected or not each.exact, (start.hex(), end.hex(), each)
        assert all(unmarked(str(each)).isprintable() for each in found.values())
        inexact += not all(each.exact for each in found.values())
    database.close()
    assert kind == "datetime" or inexact < count / 10


def test_composite_key_has_its_values_and_no_row_id():
    start, end = (row_key(7, b"\3" + number(a) + b"\3" + number(b)) for a, b in ((1, 5), (2, 9)))
    (found,) = finder(clustered("int")).rows(start + b"\0", end)
    assert found.start == Bound(("`a`", "`b`"), ("1", "5"), inclusive=False)
    assert unmarked(str(found)) == (
        "rows of `db`.`t` WHERE (`a` > 1 OR `a` = 1 AND `b` > 5) "
        "AND (`a` < 2 OR `a` = 2 AND `b` < 9)"
    )
    assert finder(clustered("int")).rows(start, start + b"\0")[0].where == "`a` = 1 AND `b` = 5"


def test_unsigned_handles_wrap_around():
    table = made.table_info(7, "t", cols=[column(0, "id", {"Tp": 8}, _PRIMARY | _UNSIGNED)])
    found = finder(table).rows(row_key(7, number(-2)), row_key(7, number(4)))
    assert [each.where for each in found] == [f"`id` >= {2**64 - 2}", "`id` < 4"]
    assert [each.where for each in finder(table).rows(row_key(7, b""), b"")] == ["TRUE"]


def test_partitions_and_hidden_row_ids():
    table = made.table_info(7, "a`b", pk_is_handle=False, partition=made.partitioned([8, 9]))
    assert [unmarked(str(e)) for e in finder(table).rows(row_key(8, number(300)[:7]), b"")] == [
        "rows of `db`.`a``b` PARTITION (`P0`) WHERE _tidb_rowid >= 256",
        "all rows of `db`.`a``b` PARTITION (`P1`)",
    ]


def test_key_of_another_definition_shows_no_value():
    start, end = (row_key(7, b"\1" + eb(each)) for each in (b"x", b"y"))
    (found,) = finder(clustered("int")).rows(start, end)
    assert (found.start, found.end, unmarked(str(found))) == (None, None, "some rows of `db`.`t`")


def test_unreadable_definition_still_names_the_table():
    (found,) = finder(made.table_info(7, "t", cols=5)).rows(row_key(7, number(1)), b"")
    assert (found.table, found.exact) == ("t", False)
