"""Tests of the plans for generated values, ID counters, TTL and swapped tables, without TiDB."""

import sqlite3
from datetime import UTC, datetime, timedelta

import pytest

from bkctl.history.model import Version
from bkctl.history.schemas import Definition, PhysicalTable, physical_tables
from bkctl.history.undo.analysis.index_entries import NOW, ChangedIndexEntries
from bkctl.history.undo.execution.script import script
from bkctl.history.undo.rules.aftereffects import Expiry, describe_successor
from bkctl.history.undo.rules.safeguards import NEEDS_TIDB
from bkctl.tidb.rewrite.write_rules import LENIENT_MODE
from bkctl.tidb.schema.ddl import TIME_UNITS
from bkctl.tidb.schema.table_info import AUTO_INCREMENT, ON_UPDATE_NOW, PRIMARY
from bkctl.tidb.values import decode_column as kinds
from bkctl.user_data import unmarked
from tests.history.undo.world import MemoryHistory
from tests.support.history.undo_plans import TXN, column, planned, table
from tests.tidb import made
from tests.tidb.sql_values import signed

SHARDED = (5 << 59) + 7


def row(*numbers):
    return made.row_v2({id: signed(each).row for id, each in enumerate(numbers, 1)})


@pytest.mark.parametrize(
    ("expression", "after", "needs_tidb"),
    [
        ("hour(from_unixtime(`a`))", None, True),
        ("hour(from_unixtime(`a`))", row(2, 1, 8), True),
        ("hour(from_unixtime(`a`))", row(1, 2, 8), False),
        ("`a` + length('from_unixtime(`b`)')", None, False),
    ],
)
def test_only_rows_that_depend_on_the_zone_need_tidb(expression, after, needs_tidb):
    info = table(column(1, "a"), column(2, "b"), column(3, "g", expression=expression))
    plan = planned(info, {1: {1: row(1, 1, 8), TXN: after}})
    assert [each.reason for each in plan.conflicts()] == [NEEDS_TIDB] * needs_tidb
    assert len(list(plan.steps())) == (not needs_tidb)


def test_stored_generated_column_is_checked_unless_its_inputs_are_mixed():
    info = table(column(1, "a"), column(2, "b"), column(3, "g", expression="`a` + `b`"))
    changed = {1: row(1, 1, 2), TXN: row(5, 1, 6)}
    plan = planned(info, {1: changed, 2: changed | {20: row(5, 3, 8)}})
    assert [each.check.partition(" AND ")[2] for each in plan.steps()] == ["`g` <=> 2", ""]
    assert [each.lenient_check.partition(" AND ")[2] for each in plan.steps()] == ["`a` <=> 1", ""]
    assert not any(each.first_attempt.settings for each in plan.steps())
    assert [[*each.settings] for each in plan.steps()] == [[f"sql_mode = '{LENIENT_MODE}'"], []]
    assert plan.is_exact
    assert sum("ROLLBACK" in each for each in script(plan, is_atomic=False)) == 1


def test_a_lenient_insert_checks_on_update_columns_too():
    automatic = column(2, "b", flags=ON_UPDATE_NOW)
    info = table(column(1, "a"), automatic, column(3, "g", expression="`a`"))
    (step,) = planned(info, {1: {1: row(1, 7, 1), TXN: None}}).steps()
    assert "`b` <=> 7" in step.lenient_check


def test_rows_with_a_virtual_column_share_a_transaction_and_need_no_query():
    info = table(column(1, "a"), column(2, "g", expression="`a`", generated_stored=False))
    plan = planned(info, {n: {1: row(n), TXN: None} for n in range(1, 101)})
    assert not any(each.first_attempt.check or each.first_attempt.settings for each in plan.steps())
    lines = list(script(plan, is_atomic=False))
    assert lines.count("BEGIN PESSIMISTIC") == 1
    assert 2 * 100 < len(lines) < 3 * 100


def test_an_invalid_enum_value_is_written_without_strict_mode():
    enum = column(1, "e", kinds.ENUM)
    enum["type"]["Elems"] = ["0"]
    plan = planned(table(enum), {n + 1: {1: row(n), TXN: None} for n in (0, 1)})
    found = [(each.statement.partition("VALUES ")[2], [*each.settings]) for each in plan.steps()]
    assert found == [("(0, 1)", [f"sql_mode = '{LENIENT_MODE}'"]), ("('0', 2)", [])]


@pytest.mark.parametrize("most", [4, 0])  # tidb_shard_row_id_bits records no maximum.
@pytest.mark.parametrize(
    ("bits", "inserted"), [(4, SHARDED), (2, SHARDED - 2**63), (0, SHARDED - 2**63)]
)
def test_row_id_with_former_shard_bits_is_replaced(most, bits, inserted):
    info = table(column(1, "a"), max_shard_row_id_bits=most, ShardRowIDBits=bits)
    deleted = {SHARDED: {1: row(1), TXN: None}}
    (step,) = planned(info, deleted).steps()
    assert step.statement.endswith(f"(1, {inserted})")
    again = planned(info, deleted | {SHARDED - 2**63: {20: row(1)}}, undos=[20])
    assert (list(again.steps()), again.total("already_reverted")) == ([], 1)


def test_row_id_from_a_high_counter_is_kept():
    info = table(column(1, "a"), auto_inc_id=SHARDED - 5)
    (step,) = planned(info, {SHARDED: {1: row(1), TXN: None}}).steps()
    assert step.statement.endswith(f"(1, {SHARDED})")


@pytest.mark.parametrize(
    ("base", "id", "is_exact"), [(0, 127, True), (9, 50, True), (9, 127, False)]
)
def test_id_that_may_exhaust_a_lowered_counter_is_left_alone(base, id, is_exact):
    info = table(column(1, "id", kinds.TINY, AUTO_INCREMENT), auto_inc_id=base)
    assert planned(info, {1: {1: row(id), TXN: None}}).is_exact == is_exact


@pytest.mark.parametrize(("id", "count"), [(126, 0), (127, 1)])
def test_counter_that_stays_exhausted_is_reported(id, count):
    info = table(column(1, "id", kinds.TINY, AUTO_INCREMENT | PRIMARY), pk_is_handle=True)
    assert len(planned(info, {id: {TXN: made.row_v2({})}}).remaining) == count


@pytest.mark.parametrize(
    ("kind", "interval", "unit", "hours", "effect"),
    [
        (kinds.TIMESTAMP, "1", "DAY", 23, ""),
        (kinds.TIMESTAMP, "1", "DAY", 25, "will"),
        (kinds.TIMESTAMP, "_utf8mb4'2:30'", "HOUR_MINUTE", 2, ""),
        (kinds.TIMESTAMP, "_utf8mb4'2:30'", "DAY_MINUTE", 3, "will"),
        (kinds.DATETIME, "1", "QUARTER", 24 * 80, ""),
        (kinds.DATETIME, "1", "QUARTER", 24 * 99, "will"),
        (kinds.DATETIME, "1", "DAY", 24, "may"),
    ],
)
def test_expired_rows_are_reported(kind, interval, unit, hours, effect):
    ttl = {"column": made.name_of("at"), "interval_expr": interval, "enable": True}
    ttl["interval_time_unit"] = TIME_UNITS.index(unit) + 1
    info = table(column(1, "at", kind), ttl_info=ttl)
    expiry = Expiry(PhysicalTable(100, [Definition(1, info)]), None)
    wanted = {"at": f"'{datetime.now(UTC) - timedelta(hours=hours):%F %T}'"}
    assert (
        expiry.describe(None, wanted).removeprefix("the table's TTL job ").partition(" ")[0]
        == effect
    )
    assert expiry.describe(wanted, wanted) == ""


def test_name_that_another_table_took_after_the_change_is_reported():
    renamed = PhysicalTable(100, [Definition(1, table()), Definition(5, table(name="old"))])
    assert "d.t still has the change" in unmarked(describe_successor(renamed, 1, {"d.old", "d.t"}))
    assert describe_successor(renamed, 1, {"d.old"}) == ""
    assert describe_successor(renamed, 5, {"d.old", "d.t"}) == ""


@pytest.mark.parametrize(
    ("suffix", "value"),
    [
        (b"\3" + made.number(7), b"0"),
        (b"", (7).to_bytes(8, "big")),
        (b"", b"\x08\0" + (7).to_bytes(8, "big")),
    ],
)
def test_index_entry_is_found_by_its_row_and_time(suffix, value):
    info = table(column(1, "a"), column(2, "v"), index_info=[made.index(1, "v")])
    old, new = (made.index_key(100, 1, b"\3" + made.number(n) + suffix) for n in (1, 2))
    versions = {old: [Version(2, 1, value), Version(20, 19, None)], new: [Version(20, 19, value)]}
    entries = ChangedIndexEntries(
        MemoryHistory([info], versions, TXN, 99), sqlite3.connect(":memory:")
    )
    model = Definition(1, info).model

    def find(handle, ts):
        found = entries.find(model, model.indexes[0], made.row_key(100, made.number(handle)), ts)
        return found and int.from_bytes(found[0], "little")

    assert [find(7, 19), find(7, NOW), find(8, NOW)] == [1, 2, None]


def test_partitions_share_one_decoded_definition():
    info = table(column(1, "a"), partition=made.partitioned(list(range(200, 250))))
    parts = physical_tables(MemoryHistory([info], {}, TXN, 99))[1:]
    assert (len(parts), len({id(each.definitions[0].model) for each in parts})) == (50, 1)
