"""A week of a large cluster's backups stays within its time, and notices what affects 5% of it."""

import random

import pytest

from tests.confirm.model import ROWS, World

HOUR = 3600
CLUSTERS = pytest.mark.parametrize(("terabytes", "stores"), [(1, 3), (10, 12)])


@CLUSTERS
def test_a_healthy_week_is_silent_and_the_nights_continue_each_other(
    monkeypatch, terabytes, stores
):
    world, seen = World(monkeypatch, terabytes, stores), []
    world.changed = set(random.Random(1).sample(range(world.count), world.count // 5))
    world.has_totals = True
    for night in range(7):
        found = world.back_up(is_full=not night)
        assert (found.difference, found.sample_failure, world.said) == ("", "", [])
        assert found.seconds < (HOUR / 3 if night else 3 * HOUR)
        assert (found.changes_share if night else found.share, found.has_backlog) == (1, False)
        assert found.sampled_pairs in (range(150, 300) if night else range(2000, 4000))
        assert len(world.changed.intersection(world.scanned)) >= (12 if night else 60)
        seen += (each for each in world.asked if night and each not in world.changed)
    # No piece has its second turn before all others have had their first.
    first_round = seen[: world.count - len(world.changed)]
    assert len(set(first_round)) == len(first_round) > 400


def some_rows(pieces, rng):
    return {(n, row) for n in pieces for row in range(ROWS) if rng.random() < 0.05}


def whole_pieces(pieces, rng):
    first = rng.randrange(len(pieces) * 9 // 10)
    return {(n, row) for n in pieces[first : first + len(pieces) // 20] for row in range(ROWS)}


@pytest.mark.thorough
@CLUSTERS
@pytest.mark.parametrize("rows", [some_rows, whole_pieces])
@pytest.mark.parametrize("kind", ["wrong", "missing"])
@pytest.mark.parametrize("is_full", [True, False])
def test_a_bug_in_a_twentieth_is_noticed_that_night(
    monkeypatch, terabytes, stores, rows, kind, is_full
):
    world, rng = World(monkeypatch, terabytes, stores), random.Random(f"{terabytes}{kind}")
    pieces = list(range(world.count))
    if not is_full:
        world.back_up(is_archive=True)
        world.changed = set(pieces := pieces[::5])
    world.is_hidden, world.heals = True, False
    setattr(world, kind, rows(pieces, rng))
    found = world.back_up(is_full=is_full)
    assert (bool(found.difference), found.doubts_bases) == (True, not is_full)


def test_after_a_signal_the_other_pieces_are_left_alone(monkeypatch):
    world = World(monkeypatch, 0.001, count=3000)
    world.on_checksum = lambda piece: setattr(world, "is_cancelled", True)
    found = world.back_up()
    assert (len(world.asked), found.reason) == (1, "the command was interrupted")
