"""Tests how long an undo holds which locks, on a clock that only statements and pauses advance."""

import contextlib
import re
from itertools import pairwise
from types import SimpleNamespace

import pytest

from bkctl.clients.sql import StatementRejectedError
from bkctl.history.undo import steps
from bkctl.history.undo.execution import apply, locks
from tests.history.undo.world import World

CHILDREN = [(n, n % 3 + 1) for n in range(100, 700)]
PARENT, CHILD = ("parent", 2), ("child", 130)


class BusyWorld(World):
    """Records the undo's transactions. `refuse` returns the error code for a statement, if any."""

    def __init__(self):
        super().__init__(parent="id", child="id p>parent")
        self.now, self.cost, self.log = 0.0, 0.002, []
        self.refuse = lambda statement: None
        self.commit("INSERT INTO parent VALUES (1), (2), (3)")
        self.commit(f"INSERT INTO child VALUES {str(CHILDREN)[1:-1]}")
        self.accident = self.commit("DELETE FROM child")

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    @contextlib.contextmanager
    def transaction(self):
        own = SimpleNamespace(start=self.now, end=None, statements=[])
        self.log.append(own)

        def timed(run):
            def call(statement):
                own.statements.append(statement)
                code = self.refuse(statement)
                self.now += 1 if code == 1205 else self.cost
                if code:
                    raise StatementRejectedError("refused", code)
                return run(statement)

            return call

        with super().transaction() as inner:
            inner.run, inner.rows = timed(inner.run), timed(inner.rows)
            try:
                yield inner
            finally:
                own.end, own.rows = self.now, len(self.table("child"))

    def lock(self, row, *, until=float("inf"), is_brief=False):
        """Simulate a lock on a row (table, ID). With `is_brief`, waiting for the lock gets it."""
        locks_row = re.compile(rf"`{row[0]}` WHERE `id` (= |IN \((\d+, )*){row[1]}\b.*FOR UPDATE")

        def refuse(statement):
            if not locks_row.search(statement) or self.now >= until:
                return None
            first = self.log[-1].statements[0]
            if is_brief and locks_row.search(first) and "NOWAIT" not in first:
                return None
            return 3572 if "NOWAIT" in statement else 1205

        self.refuse = refuse


@pytest.fixture
def world(monkeypatch):
    with contextlib.closing(BusyWorld()) as own:
        for module in (apply, locks):
            monkeypatch.setattr(module, "time", own)
        yield own
        later = [statement for each in own.log for statement in each.statements[1:]]
        assert all("NOWAIT" in each for each in later if "FOR UPDATE" in each)


def rows_per_transaction(world):
    totals = sorted({0, *(each.rows for each in world.log)})
    return [after - before for before, after in pairwise(totals)]


def test_idle_table_is_reverted_in_growing_multi_row_statements_without_a_pause(world):
    assert (world.undo(world.accident).is_exact, world.table("child")) == (True, CHILDREN)
    assert rows_per_transaction(world)[:4] == [12, 24, 48, 96]
    assert (len(world.log), max(rows_per_transaction(world))) == (7, 200)
    assert {len(each.statements) for each in world.log} == {4}
    assert all(one.end == other.start for one, other in pairwise(world.log))


def test_rows_that_are_sorted_by_their_parents_are_limited_by_bytes_too(world, monkeypatch):
    monkeypatch.setattr(
        steps, "_PAGE_BYTES", 30 * next(world.plan(world.accident).groups()).stored_bytes
    )
    assert (world.undo(world.accident).is_exact, world.table("child")) == (True, CHILDREN)
    assert max(rows_per_transaction(world)) == 30


def test_transactions_are_small_from_the_start_if_clients_use_a_related_table(world):
    for id in range(10, 20):
        world.commit(f"INSERT INTO parent VALUES ({id})")
    assert (world.undo(world.accident).is_exact, max(rows_per_transaction(world))) == (True, 12)


@pytest.mark.parametrize(("cost", "is_fast_again"), [(0.002, False), (0.2, True)])
def test_transactions_are_small_and_pause_for_a_while_after_a_lock(world, cost, is_fast_again):
    world.cost = cost
    world.lock(("child", 102), until=5 * cost)
    assert (world.undo(world.accident).is_exact, world.table("child")) == (True, CHILDREN)
    assert max(rows_per_transaction(world)[:10]) == 12
    assert all(one.end < other.start for one, other in pairwise(world.log[:9]))
    assert (max(rows_per_transaction(world)) > 12) == is_fast_again


@pytest.mark.parametrize("atomic", [False, True])
def test_parents_are_locked_in_the_last_statement_of_a_transaction(world, atomic):
    world.undo(world.accident, atomic=atomic)
    for each in world.log:
        assert [one for one in each.statements if "`parent`" in one] == each.statements[-1:]


@pytest.mark.parametrize(
    ("accident", "race"),
    [
        ("UPDATE child SET p = p % 3 + 1", "UPDATE child SET p = NULL WHERE id = 300"),
        ("UPDATE child SET p = p % 3 + 1", "DELETE FROM child WHERE id = 300"),
        ("DELETE FROM child", "INSERT INTO child VALUES (300, NULL)"),
    ],
)
def test_write_after_the_review_is_the_only_conflict_of_a_multi_row_statement(
    world, accident, race
):
    world.undo(world.accident)
    plan = world.undo(world.commit(accident), race=race)
    assert [each.row for each in plan.conflicts()] == ["`id` = 300"]
    assert {*CHILDREN} - {*world.table("child")} == {(300, 1)}


def test_merged_guard_keeps_only_the_parent_that_got_a_child(world):
    accident = world.commit("INSERT INTO parent VALUES (4), (5), (6)")
    plan = world.undo(accident, race="INSERT INTO child VALUES (1, 5)")
    assert ([each.row for each in plan.conflicts()], len(world.table("parent"))) == (
        ["`id` = 5"],
        4,
    )


def test_shared_guard_stops_all_children_of_a_deleted_parent(world):
    plan = world.undo(world.accident, race="DELETE FROM parent WHERE id = 2")
    assert world.table("child") == [row for row in CHILDREN if row[1] != 2]
    assert (plan.total("insert"), plan.total("conflicts")) == (400, 200)


def test_guard_of_a_parent_that_is_deleted_does_not_wait(world):
    plan = world.undo(world.commit("INSERT INTO parent VALUES (4)"))
    assert (plan.total("delete"), "NOWAIT" in world.log[0].statements[-1]) == (1, True)


@pytest.mark.thorough
@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("row", [PARENT, CHILD])
@pytest.mark.parametrize("how", [{"is_brief": True}, {"until": 60}])
def test_locked_rows_are_reverted_in_the_end(world, row, how, atomic):
    world.lock(row, **how)
    plan = world.undo(world.accident, atomic=atomic)
    assert (plan.is_exact, plan.total("insert"), world.table("child")) == (True, 600, CHILDREN)


@pytest.mark.thorough
def test_lock_that_never_ends_fails_the_undo_after_the_other_rows(world):
    world.lock(PARENT)
    with pytest.raises(StatementRejectedError, match=r"for d\.child where"):
        world.undo(world.accident)
    assert world.table("child") == [row for row in CHILDREN if row[1] != 2]
    assert 200 < world.now < 300


@pytest.mark.thorough
@pytest.mark.parametrize(("code", "left"), [(1205, 0), (1213, 0), (9007, 0), (8004, 1), (8141, 1)])
def test_error_of_a_statement_affects_only_its_row(world, code, left):
    codes = [code] * (99 if left else 3)
    world.refuse = lambda statement: "(130, 2)" in statement and codes and codes.pop()
    plan = world.undo(world.accident)
    assert (plan.total("conflicts"), len(world.table("child"))) == (left, 600 - left)


@pytest.mark.parametrize("is_brief", [True, False])
def test_small_transaction_is_divided_only_by_a_lasting_lock(world, is_brief):
    world.undo(world.accident)
    accident, world.transactions = world.commit("DELETE FROM child WHERE id < 150"), 0
    world.lock(CHILD, until=world.now + 5, is_brief=is_brief)
    assert (world.undo(accident).is_exact, world.table("child")) == (True, CHILDREN)
    assert (world.transactions == 1) == is_brief
