"""Messages about long phases and starved workers."""

import os

import pytest

from bkctl.process import phases
from bkctl.process.host.priority import are_workers_starved


def test_a_long_read_shows_the_time_left():
    said, now = [], [0.0]
    with phases.reporting(said.append, 20, lambda: now[0]), phases.phase("opening the stores"):
        with phases.measuring("the WAL of db", 1000) as advance:
            for now[0], size in (10, 0), (20, 0), (40, 100), (60, 650):
                advance(size)
        now[0] = 80
        phases.waiting()
    assert [each for each in said if each.startswith("opening")] == [
        "opening the stores; reading the WAL of db",
        "opening the stores; reading the WAL of db, 10% done, about 6m left",
        "opening the stores; reading the WAL of db, 75% done, about 20s left",
        "opening the stores",
    ]


def test_the_phase_is_repeated_and_the_advice_is_not():
    said, now = [], [0]
    with phases.reporting(said.append, 20, lambda: now[0]), phases.phase("opening the stores"):
        for now[0] in (19, 20, 39):
            with phases.phase("reading shop.orders"):
                phases.waiting(["kv1", "kv2"], lambda: ["kv2"])
        now[0] = 40
        phases.waiting((), lambda: ["kv2"])
    first, advice, last = said
    assert (first, last) == ("reading shop.orders; waiting for kv1, kv2", "opening the stores")
    assert "on kv2 get" in advice
    assert "--priority normal" in advice


@pytest.mark.parametrize(
    ("is_own", "nice", "ran", "waited", "is_starved"),
    [
        (True, 10, 1, 19, True),
        (False, 10, 1, 19, False),
        (True, 0, 1, 19, False),
        (True, 10, 15, 19, False),
        (True, 10, 0, 2, False),
    ],
)
def test_starved_workers(tmp_path, is_own, nice, ran, waited, is_starved):
    own = os.getpid()
    for pid, parent, level in ((own + 1, own if is_own else 0, 0), (own + 2, own + 1, nice)):
        (folder := tmp_path / str(pid)).mkdir()
        (folder / "stat").write_text(f"{pid} (a) b) R {parent} {'0 ' * 14}{level} 1")
        (folder / "schedstat").write_text(f"{ran * 10**9} {waited * 10**9} 5")
    assert are_workers_starved(tmp_path) is is_starved
