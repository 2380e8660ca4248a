"""Tests that a later write to a row of a bulk job stops the undo of as few rows as possible."""

import random
from contextlib import closing

import pytest

from tests.history.undo.world import World
from tests.support.soak import rounds

ROWS = [(n, 9000 + n, 100 + n, 5) for n in range(1, 41)]
SALE = "UPDATE t SET stock = 4 WHERE code = 9007"
SOLD = [(*row[:3], 4) if row[0] == 7 else row for row in ROWS]


def load(world, rows, key="id"):
    values = ", ".join(map(str, rows))
    return world.commit(
        "DELETE FROM t", f"INSERT INTO t ({key}, code, price, stock) VALUES {values}"
    )


@pytest.fixture(params=["code!", "code"])
def world(request):
    with closing(World(t=f"id {request.param} price stock")) as made:
        load(made, ROWS)
        yield made


@pytest.mark.parametrize(
    "rows",
    [
        [*((id, code, 0, 5) for id, code, *_ in ROWS[1:]), (60, 7, 99, 1)],
        [*((id, code, price + 1, 5) for id, code, price, _ in ROWS[:-1]), (60, 7, 99, 1)],
        [*((id, code, price - 1, 5) for id, code, price, _ in ROWS), (41, 9041, 140, 5)],
        [(id, code, 141 - id, 5) for id, code, *_ in ROWS],
        [*((id + 100, *rest) for id, *rest in ROWS[1:]), (200, 7, 99, 1)],
    ],
    ids=["zeroed", "raised", "shifted", "reversed", "new keys"],
)
def test_identified_row_keeps_its_later_write(world, rows):
    accident = load(world, rows)
    world.commit(SALE)
    for _ in range(2):
        assert (world.undo(accident).is_exact, world.table("t")) == (True, SOLD)


@pytest.mark.parametrize(
    ("key", "code"), [("id", "code!"), ("id", "code"), ("pk!", "code"), ("n", "code!")]
)
def test_reloaded_row_depends_only_on_its_successor(key, code):
    with closing(World(t=f"{key} {code} price stock")) as world:
        shift = 100 * (key == "id")
        new = [*((id + shift, code, 0, 5) for id, code, *_ in ROWS[1:]), (200, 7, 99, 1)]
        load(world, ROWS, key.rstrip("!"))
        accident = load(world, new, key.rstrip("!"))
        world.commit("UPDATE t SET stock = 4 WHERE code IN (7, 9007)")
        assert world.undo(accident).total("conflicts") == 3
        assert {*world.table("t")} ^ {*ROWS} == {ROWS[6], (7 + shift, 9007, 0, 4), (200, 7, 99, 4)}
        assert (world.undo(accident, overwrite=True).is_exact, world.table("t")) == (True, ROWS)


def test_two_readings_are_left_to_the_user(world):
    accident = load(world, [(id + 1, code + 1, *rest) for id, code, *rest in ROWS])
    world.commit(SALE)
    damaged, plan = world.table("t"), world.undo(accident)
    assert (plan.is_exact, world.table("t")) == (False, damaged)
    assert "--same-keys" in plan.notes[0]
    assert (world.undo(accident, same_keys=True).is_exact, world.table("t")) == (True, SOLD)


def test_same_keys_follow_a_row_to_its_new_row_id():
    with closing(World(t="pk! code price stock")) as world:
        load(world, ROWS, "pk")
        accident = load(world, [(id, code, 0, 5) for id, code, *_ in ROWS[1:]], "pk")
        world.commit(SALE)
        for _ in range(2):
            assert (world.undo(accident, same_keys=True).is_exact, world.table("t")) == (True, SOLD)


@pytest.mark.thorough
@pytest.mark.parametrize("code", ["code!", "code"])
def test_random_jobs_leave_hardly_any_row_without_a_later_write(code):
    free = left = 0
    for seed in range(rounds(15, 500)):
        rng = random.Random(seed)
        prices, shift = rng.choice((3, 60, 10_000)), rng.choice((0, 0, 100))
        old = {9000 + n: (n, 9000 + n, rng.randrange(prices), 5) for n in range(1, 51)}
        new = [(n + shift, 9000 + n, rng.randrange(prices), 5) for n in rng.sample(range(55), 50)]
        sold = {row[1]: (*row[:3], 4) for row in rng.sample(new, 3)}
        with closing(World(t=f"id {code} price stock")) as world:
            load(world, old.values())
            accident = load(world, new)
            world.commit(f"UPDATE t SET stock = 4 WHERE code IN {tuple(sold)}")
            listed = {int(each.row.split()[-1]) for each in world.undo(accident).conflicts()}
            found = {row[1]: row for row in world.table("t")}
            assert len(found) == len(world.table("t")), seed
        for name in old.keys() | found.keys():
            if name not in sold:
                free += 1
                if found.get(name) != old.get(name):
                    left += 1
                    assert (found.get(name) or old[name])[0] in listed, seed
            elif found[name][0] in listed:
                assert found[name] == sold[name], seed
            else:
                assert found[name] == (*old[name][:3], 4), seed
    assert left <= free / 100, (left, free)


def test_row_that_took_the_key_and_code_of_a_moved_row_is_not_taken_for_it(world):
    accident = load(world, [(60, 7, 101, 5), (1, 9001, 3, 5), *ROWS[1:]])
    world.commit("UPDATE t SET stock = 4 WHERE id = 1")
    damaged = world.table("t")
    assert (world.undo(accident).total("conflicts"), world.table("t")) == (2, damaged)
