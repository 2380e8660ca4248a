"""Random key changes: after an undo, each row that is not listed has its own later writes."""

from __future__ import annotations

import contextlib
import random
from collections import Counter, defaultdict
from itertools import count

import pytest

from tests.history.undo.world import World
from tests.support.soak import rounds

KEYS = range(1, 9)
SWAPS_WITH_A_SHIFT = 1966, 2485


class People:
    """Rows by name. The name is a column too, but bkctl does not know that it identifies them."""

    def __init__(self, rng):
        self.rng, self.rows, self._names = rng, {}, count(1000, 7)
        self.has_replaced = False
        """Whether a new row has taken the key of one that its transaction deleted. That is stored
        exactly as an update of the old row is."""
        self.writes = []
        """The writes of the open transaction: a name, and a column with its value or increment."""

    def step(self):
        """Make a random change, and return its statements."""
        rng, rows = self.rng, self.rows
        kind = rng.choice(("insert", "delete", "pay", "pay", "move", "shift", "swap", "unique"))
        name = rng.choice(sorted(rows)) if rows else None
        free = [key for key in KEYS if all(row["id"] != key for row in rows.values())]
        unused = [u for u in range(1, 40) if all(row["u"] != u for row in rows.values())][:3]
        if kind == "insert" or len(rows) < 2:
            if not free:
                return []
            name, id, u = next(self._names), rng.choice(free), rng.choice(unused)
            rows[name] = {"id": id, "u": u, "paid": 0}
            self.writes.append((name, "insert", dict(rows[name])))
            return [f"INSERT INTO t VALUES ({id}, {name}, {u}, 0)"]
        if kind == "delete":
            del rows[name]
            self.writes.append((name, "delete", None))
            return [f"DELETE FROM t WHERE name = {name}"]
        if kind == "pay":
            amount = 1 << len(self.writes) + rng.randrange(30)
            rows[name]["paid"] += amount
            self.writes.append((name, "paid", amount))
            return [f"UPDATE t SET paid = paid + {amount} WHERE name = {name}"]
        if kind == "move":
            return [self._set(name, "id", rng.choice(free))] if free else []
        if kind == "unique":
            return [self._set(name, "u", rng.choice(unused))]
        column = rng.choice(("id", "id", "u"))
        if kind == "shift":
            order = sorted(rows, key=lambda each: -rows[each][column])
            return [self._set(each, column, rows[each][column] + 1) for each in order]
        other = rng.choice(sorted(rows.keys() - {name}))
        one, two = rows[name][column], rows[other][column]
        return [self._set(*each) for each in ((name, column, -1), (other, column, one))] + [
            self._set(name, column, two)
        ]

    def _set(self, name, column, value):
        self.rows[name][column] = value
        return f"UPDATE t SET {column} = {value} WHERE name = {name}"

    def commit(self, world, steps):
        """Commit a transaction. Return its ID, and its net writes."""
        before = {name: dict(row) for name, row in self.rows.items()}
        self.writes = []
        id = world.commit(*(each for _ in range(steps) for each in self.step()))
        writes = [each for each in self.writes if each[1] != "paid" or each[0] in before]
        writes = [(name, kind, dict(self.rows.get(name, value)) if kind == "insert" else value)
                  for name, kind, value in writes]  # fmt: skip
        freed = {row["id"] for name, row in before.items() if name not in self.rows}
        added = {row["id"] for name, row in self.rows.items() if name not in before}
        self.has_replaced |= bool(freed & added)
        for name in before.keys() & self.rows.keys():
            changed = (each for each in ("id", "u") if before[name][each] != self.rows[name][each])
            writes += ((name, column, self.rows[name][column]) for column in changed)
        return id, writes


def replay(transactions):
    rows = {}
    for name, kind, value in (write for writes in transactions for write in writes):
        if kind == "insert":
            rows[name] = dict(value)
        elif kind == "delete":
            rows.pop(name, None)
        elif name in rows:
            rows[name][kind] = value + rows[name]["paid"] * (kind == "paid")
    return {name: (row["id"], name, row["u"], row["paid"]) for name, row in rows.items()}


def count_rows(history, bad, expected, damaged, found):
    """Count the damaged rows without a real conflict, and those of them that are not reverted.

    A real conflict is a later write to what a bad transaction wrote, or a key or unique value that
    another row has a right to.
    """
    written, conflicts = defaultdict(set), set()
    for id, writes in history:
        for name, kind, _ in writes:
            columns = {"id", "u", "paid"} if kind in ("insert", "delete") else {kind}
            if id in bad:
                written[name] |= columns
            elif written[name] & columns:
                conflicts.add(name)
    free = {name for name in written if damaged.get(name) != expected.get(name)} - conflicts
    while blocked := {
        name
        for name in free & expected.keys()
        for other, row in found.items()
        if other not in free and any(row[n] == expected[name][n] for n in (0, 2))
    }:
        free -= blocked
    return Counter(free=len(free), left=sum(found.get(name) != expected.get(name) for name in free))


def check_history(seed, row_counts):
    rng = random.Random(seed)
    with contextlib.closing(World(t="id name u! paid")) as world:
        people = People(rng)
        history = [people.commit(world, 1) for _ in range(7)]
        history += [
            people.commit(world, rng.choice((1, 1, 2, 3))) for _ in range(rng.randint(1, 4))
        ]
        if people.has_replaced:
            return "replaced"
        bad = {history[7][0], *(id for id, _ in history[8:] if rng.random() < 0.25)}
        damaged, plan = {row[1]: row for row in world.table("t")}, world.undo(*bad)
        listed = {int(each.row.split()[-1]) for each in plan.conflicts()}
        found = {row[1]: row for row in world.table("t")}
        expected = replay(writes for id, writes in history if id not in bad)
        assert len(found) == len(world.table("t")), "a row exists twice"
        for name in found.keys() | expected.keys():
            rows = found.get(name), expected.get(name), damaged.get(name)
            if rows[0] != rows[1]:
                assert listed & {row[0] for row in rows if row} or not (rows[0] or rows[2]), rows
                assert not plan.is_exact, rows
        if len(bad) == len(history) - 7:
            assert plan.is_exact, list(plan.conflicts())
        row_counts.update(count_rows(history, bad, expected, damaged, found))
        again = world.undo(*bad)
        assert {row[1]: row for row in world.table("t")} == found
        assert again.is_exact == plan.is_exact or (plan.is_exact and len(bad) > 1)
        for each in (plan, again):
            each.database.close()
        return plan.is_exact, len(bad) < len(history) - 7


@pytest.mark.thorough
def test_rows_keep_their_later_writes():
    counts, rows = Counter(), Counter()
    for seed in (*range(rounds(120, 20_000)), *SWAPS_WITH_A_SHIFT):
        try:
            counts[check_history(seed, rows)] += 1
        except AssertionError as e:
            raise AssertionError(f"seed {seed}: {e}") from e
    assert counts[True, True] > counts.total() / 10 < counts[False, True], counts
    # Most of these transactions change keys, and have too few rows to show which row is which.
    assert rows["left"] < 0.3 * rows["free"], rows
