"""Tests of the plans for tables whose columns were converted, dropped or added since."""

import json
import sqlite3

import pytest

from bkctl.history.model import Version
from bkctl.history.undo.column_changes import CONVERTED, NOT_FILLED
from bkctl.history.undo.column_history import same_value
from bkctl.history.undo.plan import plan_undo
from bkctl.history.undo.steps import UndoPlan
from bkctl.history.undo.survey import UndoRequest
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table
from bkctl.tidb.schema.table_info import PRIMARY, PUBLIC, UNSIGNED, Column, FieldType, Name
from bkctl.tidb.values.decode_column import DATE, DECIMAL, LONG, TINY
from tests.history.undo.world import MemoryHistory
from tests.tidb import made
from tests.tidb.sql_values import signed

TXN, VARCHAR = 10, 15


def column(id, name, kind=LONG, **more):
    return made.column(id, name, 0, kind) | {"default": None} | more


A, B = column(2, "a"), column(3, "b")
CHANGING = {20: [A, B, column(4, "_Col$_b_0", TINY, state=3)]}
NARROWED = CHANGING | {40: [A, column(4, "renamed", TINY)]}


def planned(ddl, *rows):
    """Plan the undo of TXN in a table whose columns `ddl` gives by transaction ID.

    Each of `rows` maps transaction IDs to the row's values, starting at column ID 2.
    """

    def definition(columns):
        cols = [made.column(1, "id", PRIMARY, LONG), *columns]
        return json.dumps(
            made.table_info(100, "t", cols=cols, index_info=[], pk_is_handle=True)
        ).encode()

    def stored(row):
        return made.row_v2({id: signed(n).row for id, n in enumerate(row, 2) if n is not None})

    versions = {
        made.row_key(100, made.number(id)): [
            Version(txn + 1, txn, row and stored(row)) for txn, row in own.items()
        ]
        for id, own in enumerate(rows, 1)
    }
    versions[made.meta_key(b"DB:1", b"Table:100")] = [
        Version(txn + 1, txn, definition(columns)) for txn, columns in ddl.items()
    ]
    info, plan = (
        read_table(DatabaseInfo(1, "d", {}), definition([A, B])),
        UndoPlan(sqlite3.connect(":memory:")),
    )
    plan_undo(
        MemoryHistory([info], versions, TXN, 99), None, UndoRequest(frozenset({TXN}), 99), plan
    )
    return plan


def statements(plan):
    return [each.statement.partition("`t` ")[2].partition(" WHERE")[0] for each in plan.steps()]


@pytest.mark.parametrize("ddl", [NARROWED, CHANGING, CHANGING | {40: [A, B]}])
def test_conversion_of_another_column_is_no_write(ddl):
    plan = planned(ddl, {1: (1, 500), TXN: (0, 500), 30: (0, 500, 127)})
    assert (plan.is_exact, statements(plan), [*plan.later_writes()]) == (True, ["SET `a` = 1"], [])


def test_write_during_a_conversion_is_a_conflict():
    plan = planned(NARROWED, {1: (1, 5), TXN: (1, 0), 30: (1, 7, 7)})
    assert (plan.total("conflicts"), statements(plan)) == (1, [])


def test_old_value_returns_only_if_its_conversion_is_known():
    zeroed = {TXN: (1, 0), 30: (1, 0, 0)}
    plan = planned(NARROWED, {1: (1, 5)} | zeroed, {1: (1, 500)} | zeroed, {1: (1, 6), TXN: None})
    assert statements(plan) == ["SET `renamed` = 5", "(`id`, `a`, `renamed`) VALUES (3, 1, 6)"]
    assert [(each.row, each.reason) for each in plan.conflicts()] == [("`id` = 2", CONVERTED)]


@pytest.mark.parametrize("ddl", [{20: [A]}, {20: [A], 30: [A, column(4, "b")]}])
def test_damaged_column_that_was_dropped_is_named(ddl):
    assert "dropped since (b)" in planned(ddl, {1: (1, 5), TXN: (1, 0)}).left_out["d.t"]
    plan = planned(ddl, {1: (1, 5), TXN: (0, 0)})
    assert (statements(plan), "since (b)" in plan.remaining[0][1]) == (["SET `a` = 1"], True)


def test_later_write_to_a_dropped_column_is_no_conflict():
    plan = planned({30: [A]}, {1: (1, 5), TXN: (0, 5), 20: (0, 6)})
    assert (plan.is_exact, plan.remaining, statements(plan)) == (True, [], ["SET `a` = 1"])


@pytest.mark.parametrize("value", [0, 9])
def test_returning_row_is_listed_if_it_has_missed_a_backfill(value):
    ddl = {20: [A, B, column(4, "c", origin_default="0")]}
    plan = planned(ddl, {1: (1, 5), TXN: None}, {1: (1, 5), 30: (2, 5, value)})
    assert statements(plan) == ["(`id`, `a`, `b`, `c`) VALUES (1, 1, 5, 0)"]
    assert [each.reason for each in plan.conflicts()] == [NOT_FILLED] * bool(value)
    assert "added since (c)" in plan.notes[0]


@pytest.mark.parametrize(
    ("literal", "kind", "new", "expected"),
    [
        ("4.99", DECIMAL, (DECIMAL, 0, 8, 3), "4.990"),
        ("9" * 40, DECIMAL, (DECIMAL, 0, 41, 1), "9" * 40 + ".0"),
        ("4.99", DECIMAL, (DECIMAL, 0, 8, 1), ""),
        ("10.00", DECIMAL, (DECIMAL, 0, 3, 2), ""),
        ("-128.0", DECIMAL, (TINY, 0, 4, 0), "-128"),
        ("128", LONG, (TINY, 0, 4, 0), ""),
        ("-1", LONG, (LONG, UNSIGNED, 10, 0), ""),
        ("123", LONG, (VARCHAR, 0, 3, 0), "'123'"),
        ("'abcd'", VARCHAR, (VARCHAR, 0, 3, 0), ""),
        ("'2024-01-01'", VARCHAR, (DATE, 0, 10, 0), ""),
    ],
)
def test_value_is_converted_only_without_loss(literal, kind, new, expected):
    columns = (Column(1, Name("c"), FieldType(*each), PUBLIC) for each in ((kind, 0, 9, 2), new))
    assert same_value(literal, *columns) == expected
