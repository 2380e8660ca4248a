"""Tests what an undo concludes from stored locks, and that it states what it has to assume."""

from contextlib import closing

import pytest

from bkctl.commands.history.undo import _apply_in_rounds
from bkctl.history.model import Version
from bkctl.history.undo.decide import LOCKED_WHILE_ABSENT, MAYBE_WRITTEN, WRITTEN_AGAIN
from bkctl.tidb.tablecodec import TablePart
from tests.history.undo.world import World


@pytest.fixture
def world():
    with closing(World(t="id name! active", audit="id who>t")) as made:
        made.commit("INSERT INTO t VALUES (1, 71, 1), (2, 72, 1), (3, 73, 1)")
        yield made


def reasons(plan):
    return {each.row: each.reason for each in plan.conflicts()}


def assumed(plan):
    return [(each.row, each.text) for each in plan.assumptions()]


def test_ignore_locks_reverts_locked_rows_and_keeps_real_writes(world):
    accident = world.commit("UPDATE t SET active = 0")
    world.commit("UPDATE t SET active = 5 WHERE id = 1", locked=[("t", 2)])
    plan = world.undo(accident)
    assert reasons(plan) == {"`id` = 1": WRITTEN_AGAIN, "`id` = 2": MAYBE_WRITTEN}
    assert "--ignore-locks" in plan.notes[0]
    plan = world.undo(accident, ignores_locks=True)
    assert (reasons(plan), plan.notes) == ({"`id` = 1": WRITTEN_AGAIN}, [])
    assert world.table("t") == [(1, 71, 5), (2, 72, 1), (3, 73, 1)]


def test_row_that_was_deleted_again_on_purpose_does_not_return(world):
    accident = world.commit("DELETE FROM t")
    world.commit(locked=[("t", 2)])
    plan = world.undo(accident)
    assert (reasons(plan), len(world.table("t"))) == ({"`id` = 2": LOCKED_WHILE_ABSENT}, 2)
    ((row, text),) = assumed(plan)
    assert (row, "rows that are inserted again" in text) == (None, True)
    assert world.undo(accident, ignores_locks=True).is_exact
    assert len(world.table("t")) == 3


@pytest.mark.parametrize("locks_entry", [False, True])
def test_lock_on_the_unique_entry_tells_an_update_from_a_foreign_key_check(world, locks_entry):
    accident = world.commit("UPDATE t SET active = 0")
    ban = world.commit("INSERT INTO audit VALUES (1, 2)", locked=[("t", 2)])
    entry = TablePart(100, 2).prefix + b"\3" + (72 + (1 << 63)).to_bytes(8, "big")
    world._versions[entry].append(Version(ban + 1, ban - (not locks_entry), None, is_lock=True))
    plan = world.undo(accident)
    assert world.table("t")[1] == (2, 72, int(not locks_entry))
    assert reasons(plan) == ({"`id` = 2": MAYBE_WRITTEN} if locks_entry else {})
    assert [row for row, _ in assumed(plan) if row] == ([] if locks_entry else ["`id` = 2"])


def test_later_update_beside_a_delete_and_an_insert_keeps_its_row():
    with closing(World(t="id sku qty price")) as world:
        world.commit("INSERT INTO t VALUES (1, 7, 1, 101), (2, 14, 1, 102), (3, 21, 1, 103)")
        accident = world.commit("UPDATE t SET price = price * 100")
        changes = "DELETE FROM t WHERE id = 2", "INSERT INTO t VALUES (9, 900, 1, 55)"
        world.commit("UPDATE t SET qty = 2 WHERE id = 1", *changes)
        plan = world.undo(accident)
        assert world.table("t") == [(1, 7, 2, 101), (3, 21, 1, 103), (9, 900, 1, 55)]
        assert assumed(plan)[0][0] == "`id` = 1"


def test_later_shift_of_keys_with_other_changes_is_not_taken_for_updates():
    with closing(World(t="id sku qty price")) as world:
        world.commit("INSERT INTO t VALUES (2, 7, 1, 101), (3, 14, 1, 102), (4, 21, 1, 103)")
        accident = world.commit("UPDATE t SET price = price * 100")
        world.commit("UPDATE t SET id = id - 1, qty = 2")
        damaged = world.table("t")
        assert (world.undo(accident).is_exact, world.table("t")) == (False, damaged)


def test_row_that_is_written_during_the_undo_is_reverted_in_a_second_round():
    with closing(World(t="id name paid")) as world:
        world.commit("INSERT INTO t VALUES (1, 71, 0), (2, 72, 0), (3, 73, 0)")
        accident = world.commit("UPDATE t SET id = id + 10")
        plan = world.plan(accident)
        world.commit("UPDATE t SET paid = 5 WHERE id = 12")
        plan = _apply_in_rounds(world, plan, lambda: world.plan(accident), is_atomic=False)
        assert world.table("t") == [(1, 71, 0), (2, 72, 5), (3, 73, 0)]
        assert (plan.is_exact, +plan.counts["d.t"], reasons(plan)) == (True, {"update": 3}, {})
