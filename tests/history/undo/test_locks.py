"""Tests how long an undo holds which locks, on a clock that only statements and pauses advance."""

import contextlib
from types import SimpleNamespace

import pytest

from bkctl.clients.sql import StatementRejectedError
from bkctl.history.undo import apply, locks
from tests.history.undo.world import World

CHILDREN = [(n, n % 3 + 1) for n in range(100, 190)]
PARENT = "`parent` WHERE `id` = 2 "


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
            try:
                yield SimpleNamespace(
                    run=timed(inner.run), rows=timed(inner.rows), commit=inner.commit
                )
            finally:
                own.end = self.now

    def lock(self, text, *, until=float("inf"), is_brief=False):
        """Simulate a lock on the row that `text` selects; with `is_brief`, waiting gets it."""

        def refuse(statement):
            if text not in statement or "FOR UPDATE" not in statement or self.now >= until:
                return None
            first = self.log[-1].statements[0]
            if is_brief and text in first and "NOWAIT" not in first:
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


@pytest.mark.parametrize("cost", [0.001, 0.004, 0.01])
def test_transactions_are_bounded_by_time_and_followed_by_a_pause(world, cost):
    world.cost = cost
    assert (world.undo(world.accident).is_exact, world.table("child")) == (True, CHILDREN)
    assert max(each.end - each.start for each in world.log) <= 0.05 + 3 * cost
    assert len(world.log) <= 5 * cost * len(CHILDREN) / 0.05
    assert all(one.end < other.start for one, other in zip(world.log, world.log[1:], strict=False))


def test_slow_commits_make_transactions_longer_up_to_a_bound(world, monkeypatch):
    record, world.cost = world._record, 0.02
    monkeypatch.setattr(world, "_record", lambda: (world.sleep(1), record()))
    world.undo(world.accident)
    assert 0.2 < max(each.end - each.start - 1 for each in world.log) <= 0.25 + 3 * world.cost


@pytest.mark.parametrize("atomic", [False, True])
def test_each_parent_is_locked_once_and_last(world, atomic):
    world.undo(world.accident, atomic=atomic)
    for each in world.log:
        guards = [one for one in each.statements if "`parent`" in one]
        assert guards == each.statements[-len(set(guards)) :]
    total = sum("`parent`" in one for each in world.log for one in each.statements)
    assert total <= len(world.log) + 2


def test_shared_guard_stops_all_children_of_a_deleted_parent(world):
    plan = world.undo(world.accident, race="DELETE FROM parent WHERE id = 2")
    assert world.table("child") == [row for row in CHILDREN if row[1] != 2]
    assert (plan.total("insert"), plan.total("conflicts")) == (60, 30)


def test_guard_of_a_parent_that_is_deleted_does_not_wait(world):
    plan = world.undo(world.commit("INSERT INTO parent VALUES (4)"))
    assert (plan.total("delete"), "NOWAIT" in world.log[0].statements[-1]) == (1, True)


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("row", [PARENT, "`id` = 130 "])
@pytest.mark.parametrize("how", [{"is_brief": True}, {"until": 60}])
def test_locked_rows_are_reverted_in_the_end(world, row, how, atomic):
    world.lock(row, **how)
    plan = world.undo(world.accident, atomic=atomic)
    assert (plan.is_exact, plan.total("insert"), world.table("child")) == (True, 90, CHILDREN)


def test_lock_that_never_ends_fails_the_undo_after_the_other_rows(world):
    world.lock(PARENT)
    with pytest.raises(StatementRejectedError, match=r"for d\.child where"):
        world.undo(world.accident)
    assert world.table("child") == [row for row in CHILDREN if row[1] != 2]
    assert 200 < world.now < 300


@pytest.mark.parametrize(("code", "left"), [(1205, 0), (1213, 0), (9007, 0), (8004, 1), (8141, 1)])
def test_error_of_a_statement_affects_only_its_row(world, code, left):
    codes = [code] * (99 if left else 3)
    world.refuse = lambda statement: "VALUES (130," in statement and codes and codes.pop()
    plan = world.undo(world.accident)
    assert (plan.total("conflicts"), len(world.table("child"))) == (left, 90 - left)
