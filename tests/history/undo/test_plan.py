"""Tests that an undo keeps each later write with its row, or leaves the rows alone."""

from __future__ import annotations

import contextlib

import pytest

from bkctl.history.undo import decide
from bkctl.history.undo.execution.script import script
from bkctl.history.undo.rules import constraints, dependencies
from tests.history.undo.world import World
from tests.support.history.skip_reasons import reasons

PEOPLE = "INSERT INTO p VALUES (1, 71, 0), (2, 72, 0), (3, 73, 0)"
ORIGINAL = [(1, 71, 0), (2, 72, 0), (3, 73, 0)]
SHIFT = [f"UPDATE p SET id = id + 1 WHERE id = {id}" for id in (3, 2, 1)]
SWAP = [f"UPDATE p SET id = {new} WHERE id = {old}" for old, new in ((1, 9), (2, 1), (9, 2))]


@pytest.fixture
def world():
    made = World(p="id name paid", h="u! v", w="id u! v", child="id parent>p v")
    made.commit(PEOPLE)
    yield made
    made.close()


def pay(id, amount=100):
    return f"UPDATE p SET paid = paid + {amount} WHERE id = {id}"


def test_later_write_returns_with_its_shifted_row(world):
    accident = world.commit(*SHIFT)
    world.commit(pay(2))
    plan = world.undo(accident)
    assert (plan.is_exact, world.table("p")) == (True, [(1, 71, 100), *ORIGINAL[1:]])
    assert [(each.row, each.columns) for each in plan.later_writes()] == [("`id` = 1", ["paid"])]
    assert world.transactions == 1
    again = world.undo(accident)
    assert (again.is_exact, again.total("already_reverted"), world.transactions) == (True, 3, 1)


def test_column_is_reset_in_a_row_that_moved_later(world):
    accident = world.commit("UPDATE p SET paid = 5 WHERE id = 1")
    world.commit(*SHIFT)
    assert world.undo(accident).is_exact
    assert world.table("p") == [(2, 71, 0), (3, 72, 0), (4, 73, 0)]


def test_moved_row_that_was_deleted_stays_deleted(world):
    accident = world.commit("UPDATE p SET id = id + 100")
    world.commit("DELETE FROM p WHERE id = 101")
    assert reasons(world.undo(accident))["`id` = 101"] == decide.ROW_DELETED
    assert world.table("p") == ORIGINAL[1:]


@pytest.mark.parametrize("accident", [SWAP, [*SHIFT, "UPDATE p SET name = name + 10"]])
def test_uncertain_moves_are_reverted_only_if_nobody_wrote_the_rows(world, accident):
    first = world.commit(*accident)
    assert (world.undo(first).is_exact, world.table("p")) == (True, ORIGINAL)
    assert world.undo(first).is_exact
    second = world.commit(*accident)
    world.commit(pay(2))
    damaged, plan = world.table("p"), world.undo(second)
    assert world.table("p") == damaged
    assert reasons(plan)["`id` = 2"] == decide.MAYBE_MOVED
    assert reasons(plan)["`id` = 1"] == dependencies.DEPENDENT


def test_equal_row_under_a_shifted_key_is_listed_with_its_group(world):
    accident = world.commit(*SHIFT, "INSERT INTO p VALUES (1, 71, 0)", rewritten=("p", 1))
    world.commit(pay(4))
    assert {each.row for each in world.undo(accident).conflicts()} == {
        f"`id` = {id}" for id in (1, 2, 3, 4)
    }


def test_increments_are_not_taken_for_moves(world):
    accident = world.commit("UPDATE p SET name = name + 1")
    world.commit(pay(2))
    assert (world.undo(accident).is_exact, world.table("p")[1]) == (True, (2, 72, 100))


def test_old_value_that_another_client_restored_is_a_conflict(world):
    accident = world.commit(pay(1, 10))
    world.commit(pay(1, -10))
    assert reasons(world.undo(accident)) == {"`id` = 1": decide.WRITTEN_AGAIN}


@pytest.mark.parametrize("second", [[pay(1)], ["DELETE FROM p"], SHIFT, SWAP])
def test_transactions_can_be_undone_in_reverse_order(world, second):
    ids = world.commit(pay(1, 10)), world.commit(*second)
    assert [world.undo(each).is_exact for each in reversed(ids)] == [True, True]
    assert world.table("p") == ORIGINAL


def test_set_of_transactions_keeps_those_between_them(world):
    ids = [world.commit(pay(id)) for id in (1, 2, 3, 2, 1, 3)]
    plan = world.undo(ids[0], ids[3], ids[4], ids[2])
    assert (world.table("p"), set(reasons(plan))) == (
        [(1, 71, 0), (2, 72, 100), (3, 73, 200)],
        {"`id` = 3"},
    )


@pytest.mark.parametrize("later", ["UPDATE h SET v = 9", "UPDATE h SET u = 9", "DELETE FROM h"])
def test_replaced_row_does_not_return_if_its_successor_was_written(world, later):
    world.commit("INSERT INTO h (u, v) VALUES (1, 1)")
    accident = world.commit("REPLACE INTO h (u, v) VALUES (1, 2)")
    world.commit(later)
    damaged = world.table("h")
    assert (len(reasons(world.undo(accident))), world.table("h")) == (2, damaged)


def test_replaced_row_depends_on_a_successor_with_another_unique_value(world):
    world.commit("INSERT INTO h (u, v) VALUES (1, 1)")
    accident = world.commit("REPLACE INTO h (u, v) VALUES (1, 2)", "UPDATE h SET u = 2")
    world.commit("UPDATE h SET v = 9")
    assert (len(reasons(world.undo(accident))), world.table("h")) == (2, [(2, 9)])


def test_swapped_unique_values_are_reverted_together_or_not_at_all(world):
    world.commit("INSERT INTO w VALUES (1, 1, 10), (2, 2, 20)")
    swap = [f"UPDATE w SET u = {new} WHERE u = {old}" for old, new in ((1, 9), (2, 1), (9, 2))]
    assert world.undo(world.commit(*swap)).is_exact
    assert world.table("w") == [(1, 1, 10), (2, 2, 20)]
    plan = world.undo(world.commit(*swap), race="UPDATE w SET u = 7 WHERE id = 2")
    assert (plan.total("conflicts"), world.table("w")) == (2, [(1, 2, 10), (2, 7, 20)])


def test_reused_unique_value_is_found_in_the_review(world):
    world.commit("INSERT INTO w VALUES (1, 1, 10)")
    accident = world.commit("DELETE FROM w")
    world.commit("INSERT INTO w VALUES (2, 1, 20)")
    assert reasons(world.undo(accident)) == {"`id` = 1": dependencies.VALUE_IN_USE}


def test_cascade_is_reverted_with_its_parent(world):
    world.commit("INSERT INTO child VALUES (1, 1, 0), (2, 2, 0)")
    assert world.undo(world.commit(*SHIFT)).is_exact
    assert (world.table("child"), world.transactions) == ([(1, 1, 0), (2, 2, 0)], 1)


def test_cascade_that_the_filter_excludes_is_named(world):
    world.commit("INSERT INTO child VALUES (1, 1, 0)")
    assert world.undo(world.commit("DELETE FROM p WHERE id = 2"), only="p").is_exact
    assert list(world.undo(world.commit("DELETE FROM p"), only="p").left_out) == ["d.child"]


def test_child_does_not_return_without_its_parent(world):
    world.commit("INSERT INTO child VALUES (1, 1, 0), (2, 2, 0)")
    accident = world.commit("DELETE FROM child")
    world.commit("DELETE FROM p WHERE id = 1")
    assert reasons(world.undo(accident, only="child")) == {"`id` = 1": constraints.PARENT_GONE}
    assert world.table("child") == [(2, 2, 0)]


@pytest.mark.parametrize("row", ["(1, 71, 0)", "(1, 99, 0)"])
def test_child_does_not_return_under_a_new_parent_with_the_same_key(world, row):
    world.commit("INSERT INTO child VALUES (1, 1, 0)")
    accident = world.commit("DELETE FROM p WHERE id = 1")
    world.commit(f"INSERT INTO p VALUES {row}")
    assert (world.undo(accident).total("conflicts"), world.table("child")) == (2, [])


def test_children_stay_with_parents_that_may_have_moved(world):
    world.commit("INSERT INTO child VALUES (1, 3, 0)")
    accident = world.commit(*SHIFT, "UPDATE p SET name = name + 10")
    world.commit(pay(2))
    assert world.undo(accident).counts["d.child"]["conflicts"] == 1
    assert world.table("child") == [(1, 4, 0)]


@pytest.mark.parametrize(
    ("accident", "parent"), [(["INSERT INTO p VALUES (4, 74, 0)"], 4), (SHIFT, 3), (SWAP, 1)]
)
def test_parent_keeps_its_later_children(world, accident, parent):
    id = world.commit(*accident)
    world.commit(f"INSERT INTO child VALUES (1, {parent}, 0)")
    damaged = world.table("p")
    assert reasons(world.undo(id))[f"`id` = {parent}"] == constraints.HAS_CHILDREN
    assert world.table("p") == damaged


def test_atomic_undo_writes_nothing_after_a_conflict(world):
    world.commit("INSERT INTO w VALUES (1, 1, 100)")
    transfer = world.commit("UPDATE w SET v = v - 100", pay(1))
    plan = world.undo(transfer, atomic=True, race=pay(1))
    assert (plan.total("update"), plan.total("conflicts"), world.transactions) == (0, 1, 0)
    assert world.undo(transfer, atomic=True, overwrite=True).is_exact
    assert (world.table("w"), world.table("p"), world.transactions) == ([(1, 1, 100)], ORIGINAL, 1)


def test_small_transaction_is_reverted_in_one_commit(world):
    rows = [(n, n, 0) for n in range(1, 51)]
    world.commit(f"INSERT INTO w VALUES {str(rows)[1:-1]}")
    order = world.commit("DELETE FROM w", pay(1), "INSERT INTO h (u, v) VALUES (1, 1)")
    assert list(script(world.plan(order), is_atomic=False)).count("BEGIN PESSIMISTIC") == 1
    assert (world.undo(order).is_exact, world.transactions) == (True, 1)
    assert (world.table("w"), world.table("p"), world.table("h")) == (rows, ORIGINAL, [])


def test_overwrite_keeps_a_parent_that_gets_a_child_after_the_planning(world):
    accident = world.commit("INSERT INTO p VALUES (4, 74, 0)")
    plan = world.undo(accident, overwrite=True, race="INSERT INTO child VALUES (1, 4, 0)")
    assert (reasons(plan), len(world.table("p"))) == ({"`id` = 4": constraints.HAS_CHILDREN}, 4)


def test_own_writes_are_recognized_on_a_hot_row(world):
    accident = world.commit("UPDATE p SET name = 0 WHERE id = 1")
    payments = [world.commit(pay(1, 1)) for _ in range(80)]
    assert world.undo(accident).is_exact
    assert not world.undo(*payments[:-1]).is_exact
    assert world.undo(*payments).is_exact
    assert world.table("p") == ORIGINAL


@pytest.mark.parametrize("accident", [[pay(1)], ["DELETE FROM p"], SHIFT, SWAP])
def test_transaction_is_reverted_again_after_its_undo_was_undone(world, accident):
    id = world.commit(*accident)
    assert world.undo(id).is_exact
    assert world.undo(world.last_id).is_exact
    assert world.table("p") != ORIGINAL
    assert (world.undo(id).is_exact, world.table("p")) == (True, ORIGINAL)


@pytest.mark.parametrize(
    ("accident", "race", "reason"),
    [
        ("DELETE FROM child", "DELETE FROM p WHERE id = 1", constraints.PARENT_GONE),
        ("INSERT INTO p VALUES (4, 0, 0)", "UPDATE child SET parent = 4", constraints.HAS_CHILDREN),
    ],
)
def test_foreign_keys_hold_against_writes_after_the_planning(world, accident, race, reason):
    world.commit("INSERT INTO child VALUES (1, 1, 0)")
    plan = world.undo(world.commit(accident), race=race)
    assert (list(reasons(plan).values()), plan.total("conflicts")) == ([reason], 1)
    assert world.transactions == 0


def test_row_that_may_have_moved_is_not_overwritten(world):
    accident = world.commit(pay(1))
    world.commit("UPDATE p SET id = 101, name = 0 WHERE id = 1")
    damaged, plan = world.table("p"), world.undo(accident, overwrite=True)
    assert (plan.is_exact, world.table("p")) == (False, damaged)
    assert [each.row for each in plan.conflicts()] == ["`id` = 1", "`id` = 101"]


def test_atomic_undo_passes_over_many_rows_that_are_already_gone(world):
    accident = world.commit(*(f"INSERT INTO h (v) VALUES ({n})" for n in range(1300)))
    plan = world.undo(accident, atomic=True, race="DELETE FROM h WHERE v > 0")
    assert (plan.is_exact, plan.total("delete"), world.table("h")) == (True, 1, [])


@pytest.mark.parametrize(
    ("later", "is_check"),
    [
        ("INSERT INTO child VALUES (3, 1, 0)", True),
        ("UPDATE child SET parent = 1 WHERE id = 2", True),
        ("INSERT INTO child VALUES (3, 2, 0)", False),
        ("UPDATE child SET v = 1", False),
        ("DELETE FROM child", False),
    ],
)
def test_lock_is_a_conflict_unless_a_foreign_key_check_explains_it(world, later, is_check):
    world.commit("INSERT INTO child VALUES (1, 1, 0), (2, 2, 0)")
    accident = world.commit("UPDATE p SET paid = 5")
    world.commit("INSERT INTO child VALUES (9, 1, 0)", locked=[("p", 1)])
    world.commit(later, locked=[("p", 1)])
    plan = world.undo(accident, only="p")
    assert reasons(plan) == ({} if is_check else {"`id` = 1": decide.MAYBE_WRITTEN})
    assert (world.table("p") == ORIGINAL) == is_check


def test_same_value_with_a_new_update_time_is_a_conflict_until_it_is_undone():
    with contextlib.closing(World(t="id active updated@")) as world:
        world.commit("INSERT INTO t VALUES (1, 1, 100), (2, 1, 100)")
        accident = world.commit("UPDATE t SET active = 0, updated = 200")
        later = world.commit("UPDATE t SET active = 0, updated = 300 WHERE id = 2")
        assert reasons(world.undo(accident)) == {"`id` = 2": decide.MAYBE_WRITTEN}
        assert world.table("t") == [(1, 1, 100), (2, 0, 300)]
        assert [world.undo(each).is_exact for each in (later, accident)] == [True, True]
        assert world.table("t") == [(1, 1, 100), (2, 1, 100)]


@pytest.mark.parametrize(("write", "row"), [("active = 0", (1, 0, 5, 3)), ("v = 6", (1, 1, 6, 3))])
def test_same_value_with_a_new_update_time_is_noticed_after_the_planning(write, row):
    with contextlib.closing(World(t="id active v updated@")) as world:
        world.commit("INSERT INTO t VALUES (1, 1, 5, 1)")
        accident = world.commit("UPDATE t SET active = 0, updated = 2")
        plan = world.undo(accident, race=f"UPDATE t SET {write}, updated = 3")
        assert (world.table("t"), plan.is_exact) == ([row], write == "v = 6")


def test_equal_parent_under_a_shifted_key_keeps_its_later_child(world):
    accident = world.commit(*SHIFT, "INSERT INTO p VALUES (1, 71, 0)", rewritten=("p", 1))
    world.commit("INSERT INTO child VALUES (1, 1, 0)", locked=[("p", 1)])
    damaged = world.table("p")
    assert (world.undo(accident).is_exact, world.table("p")) == (False, damaged)


def test_row_that_was_shifted_and_replaced_depends_on_its_successor(world):
    world.commit("INSERT INTO h (u, v) VALUES (1, 1), (3, 3)")
    accident = world.commit(
        "UPDATE h SET u = 5 WHERE u = 3",
        "UPDATE h SET u = 3 WHERE u = 1",
        "REPLACE INTO h (u, v) VALUES (3, 2)",
    )
    world.commit("UPDATE h SET v = 9 WHERE u = 3")
    assert (world.undo(accident).is_exact, world.table("h")) == (False, [(3, 9), (5, 3)])
