"""Tests which ID counters a restore derives from the rows. SQLite answers the queries."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from unittest.mock import Mock

import pytest

from bkctl.restore.tidb.objects.next_ids import with_ids_in_use
from bkctl.restore.tidb.objects.references import Reference, above_children
from bkctl.tidb.schema.allocators import overflows_shard_bits
from bkctl.tidb.schema.table_info import Name, read_model
from bkctl.verify.rows.counters import counters_of
from tests.sql_forms.watch import note
from tests.tidb.made import column, table_info

SHARDED = [(n % 16) << 59 | n for n in range(1, 101)]
LARGE = 1 << 60


def heap(*, has_column=False, **fields):
    cols = [column(1, "id", 512 * has_column, 8)]
    return read_model(table_info(7, "t", pk_is_handle=False, cols=cols) | fields, "t")


def keyed(flags, **fields):
    return read_model(table_info(7, "t", cols=[column(1, "id", flags, 8)]) | fields, "t")


def derived(table, ids=(), row_ids=(), *, is_doubted=True):
    database = sqlite3.connect(":memory:")
    database.execute("CREATE TABLE t (id, _tidb_rowid)")
    rows = [*((each, None) for each in ids), *((None, each) for each in row_ids)]
    database.executemany("INSERT INTO t VALUES (?, ?)", rows)
    sql = Mock(rows=lambda query: note(query) or database.execute(query).fetchall())
    try:
        return with_ids_in_use(sql, "t", table, is_doubted=is_doubted)
    finally:
        database.close()


@pytest.mark.parametrize(("bits", "most"), [(4, 4), (4, 0), (2, 4), (0, 4), (2, 2), (0, 0)])
@pytest.mark.parametrize("field", ["auto_inc_id", "auto_inc_id_extra"])
def test_present_and_former_shard_bits_do_not_raise_the_counter(bits, most, field):
    table = heap(ShardRowIDBits=bits, max_shard_row_id_bits=most, **{field: 50})
    assert getattr(derived(table, row_ids=[*SHARDED, -1]), field) == 101
    (counter,) = counters_of(table, has_separate=field == "auto_inc_id_extra")
    assert max(each & counter.mask for each in SHARDED) == 100


def test_row_ids_follow_a_large_auto_increment_value():
    table = heap(has_column=True, auto_inc_id=2)
    assert derived(table, [LARGE], [LARGE + 5]).auto_inc_id == LARGE + 6


@pytest.mark.parametrize(("recorded", "expected"), [(1000, 1000), (1, 5001)])
def test_a_trusted_counter_is_raised_only_if_it_has_allocated_nothing(recorded, expected):
    table = heap(has_column=True, auto_inc_id=recorded)
    assert derived(table, [5000], [7], is_doubted=False).auto_inc_id == expected


def test_a_row_with_the_last_possible_id_does_not_exhaust_a_doubted_counter():
    assert derived(keyed(515, auto_inc_id=1000), [1500, 2**63 - 1]).auto_inc_id == 1501


def test_auto_random_ignores_shard_bits_and_negative_values():
    table = keyed(3, auto_random_bits=5, auto_rand_id=2)
    assert derived(table, [-1, 31 << 58 | 7, 9]).auto_rand_id == 10
    assert derived(table, [9], is_doubted=False).auto_rand_id == 2


@pytest.mark.parametrize(
    ("most", "next_id", "overflows"), [(0, LARGE, True), (0, 5, False), (4, LARGE, False)]
)
def test_only_default_shard_bits_let_the_counter_reach_them(most, next_id, overflows):
    table = heap(ShardRowIDBits=4, max_shard_row_id_bits=most, auto_inc_id=next_id)
    assert overflows_shard_bits(table) is overflows


def test_only_orphans_raise_a_lowered_counter():
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(
            "CREATE TABLE parent (id); INSERT INTO parent VALUES (1), (2147483647);"
            "CREATE TABLE child (id); INSERT INTO child VALUES (1500), (2147483647), (NULL)"
        )

        def rows(query, *values):
            note(query, *values)
            return [] if values else database.execute(query.replace("LOW_PRIORITY", "")).fetchall()

        key = Mock(cols=[Name("id")], ref_cols=[Name("id")])
        children = [Reference(("main", "child"), key, ("main", "parent"))]
        raised = above_children(Mock(rows=rows), "parent", keyed(515, auto_inc_id=1000), children)
    assert raised.auto_inc_id == 1501
