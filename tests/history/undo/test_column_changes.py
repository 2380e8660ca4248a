"""Tests of the plans for tables whose columns were converted, narrowed, dropped or added since."""

import json
import sqlite3
from types import SimpleNamespace

import pytest

from bkctl.export.formats.value_literals import bytes_literal, value_of
from bkctl.history.model import Version
from bkctl.history.undo.analysis.column_changes import CONVERTED, NARROWED, NOT_FILLED
from bkctl.history.undo.analysis.column_history import same_value
from bkctl.history.undo.analysis.survey import UndoRequest
from bkctl.history.undo.plan import plan_undo
from bkctl.history.undo.rules.live_table import LiveTables
from bkctl.history.undo.steps import UndoPlan
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table
from bkctl.tidb.schema.table_info import (
    NOT_NULL,
    PRIMARY,
    PUBLIC,
    UNSIGNED,
    Column,
    FieldType,
    Name,
)
from bkctl.tidb.values.decode_column import DATE, DECIMAL, LONG, LONGLONG, TINY
from bkctl.user_data import unmarked
from tests.history.undo.world import MemoryHistory
from tests.sql_forms.watch import note
from tests.tidb import made
from tests.tidb.sql_values import signed

TXN, VARCHAR = 10, 15


def column(id, name, kind=LONG, **more):
    return made.column(id, name, 0, kind) | {"default": None} | more


A, B = column(2, "a"), column(3, "b")
CHANGING = {20: [A, B, column(4, "_Col$_b_0", TINY, state=3)]}
REPLACED = CHANGING | {40: [A, column(4, "renamed", TINY)]}


def planned(ddl, *rows, first=B, overwrites=False, live=None):
    """Plan the undo of TXN in a table whose columns `ddl` gives by transaction ID.

    Each of `rows` maps transaction IDs to the row's values, starting at column ID 2. `first` is
    the definition of column ID 3 before any DDL.
    """

    def definition(columns):
        cols = [made.column(1, "id", PRIMARY, LONG), *columns]
        return json.dumps(
            made.table_info(100, "t", cols=cols, index_info=[], pk_is_handle=True)
        ).encode()

    def stored(row):
        values = {id: value for id, value in enumerate(row, 2) if value is not None}
        return made.row_v2(
            {id: v if isinstance(v, bytes) else signed(v).row for id, v in values.items()}
        )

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
        read_table(DatabaseInfo(1, "d", {}), definition([A, first])),
        UndoPlan(sqlite3.connect(":memory:")),
    )
    request = UndoRequest(frozenset({TXN}), 99, overwrites)
    plan_undo(MemoryHistory([info], versions, TXN, 99), None, request, plan, live)
    return plan


def statements(plan):
    return [each.statement.partition("`t` ")[2].partition(" WHERE")[0] for each in plan.steps()]


@pytest.mark.parametrize("ddl", [REPLACED, CHANGING, CHANGING | {40: [A, B]}])
def test_conversion_of_another_column_is_no_write(ddl):
    plan = planned(ddl, {1: (1, 500), TXN: (0, 500), 30: (0, 500, 127)})
    assert (plan.is_exact, statements(plan), [*plan.later_writes()]) == (True, ["SET `a` = 1"], [])


def test_write_during_a_conversion_is_a_conflict():
    plan = planned(REPLACED, {1: (1, 5), TXN: (1, 0), 30: (1, 7, 7)})
    assert (plan.total("conflicts"), statements(plan)) == (1, [])


def test_old_value_returns_only_if_its_conversion_is_known():
    zeroed = {TXN: (1, 0), 30: (1, 0, 0)}
    plan = planned(REPLACED, {1: (1, 5)} | zeroed, {1: (1, 500)} | zeroed, {1: (1, 6), TXN: None})
    assert statements(plan) == ["SET `renamed` = 5", "(`id`, `a`, `renamed`) VALUES (3, 1, 6)"]
    assert [(each.row, each.reason) for each in plan.conflicts()] == [("`id` = 2", CONVERTED)]


def conflicts(plan):
    return [(each.row, each.reason) for each in plan.conflicts()]


def test_conversion_is_not_learned_from_the_replaced_column():
    # After the switch, TiDB still fills the old column for a while, here with 127 for 500.
    old, wide = column(3, "b", TINY), column(4, "b")
    ddl = {
        20: [A, old, column(4, "_Col$_b_0", state=3)],
        40: [A, wide, column(3, "_Tombstone$_b", TINY, state=2)],
        60: [A, wide],
    }
    rows = {1: (1, 127), TXN: (1, 0), 30: (1, 0, 0)}, {1: (1, 1), 30: (1, 1, 1), 50: (1, 127, 500)}
    assert statements(planned(ddl, *rows, first=old)) == ["SET `b` = 127"]


@pytest.mark.parametrize("overwrites", [False, True])
@pytest.mark.parametrize(
    ("old", "new", "good", "bad"),
    [
        (B, column(3, "b", TINY), 127, 128),
        (B, B | {"changing_type": column(3, "b", TINY)["type"]}, -128, -129),
        (B, B | {"type": B["type"] | {"Flag": NOT_NULL}}, 1, None),
        (column(3, "b", VARCHAR), column(3, "b", 254), b"'" * 64, b"a "),
    ],
)
def test_old_value_returns_only_if_it_fits_its_narrowed_column(old, new, good, bad, overwrites):
    now = b"x" if isinstance(good, bytes) else 0
    rows = {1: (1, good), TXN: (1, now)}, {1: (1, bad), TXN: (1, now)}, {1: (1, bad), TXN: None}
    # This row's value was corrected before the DDL, and the undo does not write it.
    corrected = {1: (1, bad), TXN: (0, bad), 15: (0, now)}
    plan = planned({20: [A, new]}, *rows, corrected, first=old, overwrites=overwrites)
    assert sorted(each[:7] for each in statements(plan)) == ["SET `a`", "SET `b`"]
    assert conflicts(plan) == [("`id` = 2", NARROWED), ("`id` = 3", NARROWED)]
    assert (plan.total("conflicts"), plan.is_exact) == (2, False)


def test_old_value_must_fit_a_conversion_that_is_running():
    plan = planned(CHANGING, {1: (1, 5), TXN: (1, 0)}, {1: (1, 500), TXN: (1, 0)})
    assert (statements(plan), conflicts(plan)) == (["SET `b` = 5"], [("`id` = 2", NARROWED)])


def test_column_that_was_widened_again_takes_its_old_values():
    plan = planned({20: [A, column(3, "b", TINY)], 30: [A, B]}, {1: (1, 500), TXN: (1, 0)})
    assert (plan.is_exact, statements(plan)) == (True, ["SET `b` = 500"])


@pytest.mark.parametrize(("default", "literal"), [(None, "NULL"), ("5", "5")])
def test_row_without_the_column_returns_with_the_default_that_it_had(default, literal):
    rows = [{1: (1, None), TXN: after} for after in ((1, 0), None, (0, None))]
    ddl = {20: [A, column(3, "b", TINY, origin_default="7")]}
    plan = planned(ddl, *rows, first=B | {"origin_default": default})
    expected = f"SET `b` = {literal}", "SET `a` = 1", f"(`id`, `a`, `b`) VALUES (2, 1, {literal})"
    assert (sorted(statements(plan)), plan.is_exact) == (sorted(expected), True)


def test_write_that_only_stored_the_old_default_has_not_changed_it():
    ddl, rows = {20: [A, column(3, "b", TINY)]}, {1: (1, None), TXN: (0, 5)}
    assert statements(planned(ddl, rows, first=B | {"origin_default": "5"})) == ["SET `a` = 1"]


def test_conflict_shows_the_largest_unsigned_value():
    old, new = (made.column(3, "b", UNSIGNED, kind) for kind in (LONGLONG, LONG))
    plan = planned({20: [A, new]}, {1: (1, b"\xff" * 8), TXN: (1, 0)}, first=old)
    assert [each.values[0].before for each in plan.conflicts()] == [str(2**64 - 1)]


def test_column_that_was_narrowed_after_the_source_ends():
    def rows(query, *values):
        note(query, *values)
        if "tidb_table_id" in query:
            return [(100,)]
        types = ("id", "int", "NO", None), ("a", "int", "YES", None), ("b", "char(2)", "YES", 2)
        return types if "column_name" in query else [("t", "")]

    changes = ({1: (1, value), TXN: (1, b"x")} for value in (b"ab", b"abc", b"a "))
    live = LiveTables(SimpleNamespace(rows=rows))
    plan = planned({}, *changes, first=column(3, "b", VARCHAR), live=live)
    assert statements(plan) == ["SET `b` = 'ab'"]
    assert conflicts(plan) == [("`id` = 2", NARROWED), ("`id` = 3", NARROWED)]


@pytest.mark.parametrize("value", [b"", b"NULL", b"a''\\n\n\r\0'", b"\t ", b"\xff", "é".encode()])
def test_literal_gives_its_value_back(value):
    assert value_of(bytes_literal(value)) == value


@pytest.mark.parametrize("ddl", [{20: [A]}, {20: [A], 30: [A, column(4, "b")]}])
def test_damaged_column_that_was_dropped_is_named(ddl):
    assert "dropped since (b)" in unmarked(planned(ddl, {1: (1, 5), TXN: (1, 0)}).left_out["d.t"])
    plan = planned(ddl, {1: (1, 5), TXN: (0, 0)})
    remaining = unmarked(plan.remaining[0][1])
    assert (statements(plan), "since (b)" in remaining) == (["SET `a` = 1"], True)


def test_later_write_to_a_dropped_column_is_no_conflict():
    plan = planned({30: [A]}, {1: (1, 5), TXN: (0, 5), 20: (0, 6)})
    assert (plan.is_exact, plan.remaining, statements(plan)) == (True, [], ["SET `a` = 1"])


@pytest.mark.parametrize("value", [0, 9])
def test_returning_row_is_listed_if_it_has_missed_a_backfill(value):
    ddl = {20: [A, B, column(4, "c", origin_default="0")]}
    plan = planned(ddl, {1: (1, 5), TXN: None}, {1: (1, 5), 30: (2, 5, value)})
    assert statements(plan) == ["(`id`, `a`, `b`, `c`) VALUES (1, 1, 5, 0)"]
    assert [each.reason for each in plan.conflicts()] == [NOT_FILLED] * bool(value)
    assert "added since (c)" in unmarked(str(plan.notes[0]))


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
