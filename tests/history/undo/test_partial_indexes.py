"""An undo knows which rows a partial index covers, and never looks for a row through one."""

import contextlib

import pytest

from bkctl.history.undo.execution.script import script
from bkctl.history.undo.rules import dependencies
from bkctl.history.undo.rules.partial_indexes import is_covered
from bkctl.history.undo.rules.safeguards import NEEDS_TIDB
from bkctl.tidb.schema.partial_indexes import parse_condition
from bkctl.tidb.schema.table_info import read_model
from bkctl.tidb.values import decode_column as kinds
from tests.history.undo.world import World
from tests.support.history.skip_reasons import reasons
from tests.support.history.undo_plans import TXN, column, planned, table
from tests.tidb import made

CONDITIONS = ["?`gone`_is_null", "?`gone`_=_0", "?3_>_`gone`"]


@pytest.fixture(params=CONDITIONS)
def world(request):
    """Yield a table with two rows of one value, and the `gone` of the row that the index has."""
    with contextlib.closing(World(t=f"id u! gone {request.param}")) as own:
        live = None if "null" in request.param else 0
        own.commit(f"INSERT INTO t VALUES (1, 7, {_sql(live)}), (2, 7, 5)")
        yield own, live


def _sql(value):
    return "NULL" if value is None else value


def test_a_row_does_not_return_into_the_index_if_its_value_is_taken(world):
    world, live = world
    accident = world.commit("UPDATE t SET gone = 6 WHERE id = 1")
    world.commit(f"INSERT INTO t VALUES (3, 7, {_sql(live)})")
    assert reasons(world.plan(accident)) == {"`id` = 1": dependencies.VALUE_IN_USE}


def test_rows_outside_the_index_do_not_conflict(world):
    world, live = world
    accident = world.commit("DELETE FROM t")
    world.commit("INSERT INTO t VALUES (3, 7, 8)")
    assert world.undo(accident).is_exact
    assert world.table("t") == [(1, 7, live), (2, 7, 5), (3, 7, 8)]


def test_rows_that_took_turns_in_the_index_are_reverted_together(world):
    world, live = world
    turn = "UPDATE t SET gone = 9 WHERE id = 1", f"UPDATE t SET gone = {_sql(live)} WHERE id = 2"
    assert world.undo(world.commit(*turn), atomic=True).is_exact
    assert world.table("t") == [(1, 7, live), (2, 7, 5)]
    plan = world.undo(world.commit(*turn), race="UPDATE t SET gone = 8 WHERE id = 1")
    assert (plan.total("conflicts"), world.table("t")) == (2, [(1, 7, 8), (2, 7, live)])


def test_rows_take_turns_under_a_condition_that_only_the_server_understands():
    with contextlib.closing(World(t="id u! gone ?`gone`_+_1_=_1")) as world:
        world.commit("INSERT INTO t VALUES (1, 7, 0), (2, 7, 5)")
        turn = "UPDATE t SET gone = 9 WHERE id = 1", "UPDATE t SET gone = 0 WHERE id = 2"
        assert world.undo(world.commit(*turn), atomic=True).is_exact
        assert world.table("t") == [(1, 7, 0), (2, 7, 5)]


def test_statements_and_foreign_key_checks_avoid_the_index():
    with contextlib.closing(World(p="id v", c="id up>p u! ?`u`_>_3")) as world:
        world.commit("INSERT INTO c VALUES (1, NULL, 1), (2, NULL, 2)")
        changes = "UPDATE c SET u = 0 WHERE id = 1", "DELETE FROM c WHERE id = 2"
        plan = world.plan(world.commit("INSERT INTO p VALUES (1, 1)", *changes))
        text = "\n".join(script(plan, is_atomic=False))
    assert "UPDATE `d`.`c` USE INDEX () SET" in text
    assert "INSERT INTO `d`.`c` (" in text
    assert "FROM `d`.`c` IGNORE INDEX (`u`) WHERE `up` = 1" in text
    assert "DELETE FROM `d`.`p` WHERE" in text


@pytest.mark.parametrize(
    ("condition", "needs_tidb"),
    [
        ("`at` is null", False),
        ("`at` > _utf8mb4'2020-01-01'", False),
        ("`at` > _utf8mb4'2026-03-02 01:00:00'", True),
    ],
)
def test_a_condition_on_a_timestamp_needs_the_time_zone_only_near_its_bound(condition, needs_tidb):
    index = made.index(1, "i") | {"partial_condition_expr_string": condition}
    info = table(column(1, "at", kinds.TIMESTAMP), column(2, "v"), index_info=[index])
    packed = (((2026 * 13 + 3) << 5 | 1) << 17 | 23 << 12) << 24  # 2026-03-01 23:00
    plan = planned(info, {1: {1: made.row_v2({1: packed.to_bytes(8, "little")}), TXN: None}})
    assert [each.reason for each in plan.conflicts()] == [NEEDS_TIDB] * needs_tidb
    assert plan.total("insert") == (not needs_tidb)


@pytest.mark.parametrize(
    ("kind", "collation", "condition", "literal", "expected"),
    [
        (kinds.LONG, "binary", "`a` is not null", "0", True),
        (kinds.LONG, "binary", "`a` != 1", "NULL", False),
        (kinds.LONG, "binary", "10 <= `a`", "9", False),
        (kinds.LONG, "binary", "`a` < 10", "-11", True),
        (kinds.DECIMAL, "binary", "`a` = 1.5", "1.50", True),
        (kinds.FLOAT, "binary", "`a` = 1.1", "1.1e0", None),
        (15, "utf8mb4_bin", "`a` = _utf8mb4'open'", "'Open'", False),
        (15, "utf8mb4_general_ci", "`a` = _utf8mb4'open'", "'Open'", True),
        (15, "utf8mb4_general_ci", "`a` = _utf8mb4'open'", "'öpen'", None),
        (15, "utf8mb4_bin", "`a` != _utf8mb4'open'", "'open '", None),
        (15, "utf8mb4_bin", "`a` > _utf8mb4'a'", "'b'", None),
        (kinds.ENUM, "utf8mb4_bin", "`a` = 1", "'x'", None),
        (kinds.DATE, "binary", "`a` >= _utf8mb4'2026-01-02'", "'2026-01-01'", False),
        (kinds.DATE, "binary", "`a` >= _utf8mb4'2026-01-02'", "'0000-00-00'", None),
    ],
)
def test_a_condition_is_evaluated_only_if_that_is_certain(
    kind, collation, condition, literal, expected
):
    own = column(1, "a", kind)
    own["type"] |= {"Collate": collation}
    (model,) = read_model(table(own).document, "").columns
    assert is_covered(parse_condition(condition), model, literal) is expected
