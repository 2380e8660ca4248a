"""Tests replica selection together with Raft log replay, on stores built for each case."""

from __future__ import annotations

from pathlib import Path

from tests.cluster.commands import Change, Peer, Split
from tests.cluster.stores import elect
from tests.cluster.writes import KEYS
from tests.support.raft.replicas import BEHIND, VOTERS, left_of, promote, region_of


def test_replica_waiting_for_its_data_reports_its_entire_log(tmp_path: Path) -> None:
    learner = Peer(4, 4, "learner")
    region = region_of(Peer(1, 1), Peer(2, 2), learner)
    lefts = [
        left_of(tmp_path, 2, region, [(6, None), (6, promote(learner))], commit=7),
        left_of(
            tmp_path,
            4,
            region,
            [(6, promote(learner)), (7, None), (7, BEHIND)],
            state="applying",
            begins=(6, 6),
        ),
    ]
    choices, regions, _ = elect(lefts)
    assert "is waiting for its data" in choices[2].unfit
    assert regions.region_map.regions == ()


def test_selection_is_valid_only_up_to_a_membership_change(tmp_path: Path) -> None:
    fourth, fifth = Peer(4, 4, "learner"), Peer(5, 5, "learner")
    region = region_of(*VOTERS, fourth, fifth)
    common = [(6, None), (6, promote(fourth)), (6, promote(fifth))]
    split = Split(KEYS[12], 9, (11, 12, 13, 14, 15), False)
    lefts = [
        left_of(tmp_path, 2, region, common),
        left_of(tmp_path, 3, region, [*common, (6, split)]),
        left_of(tmp_path, 4, region, [*common, (7, BEHIND)]),
        left_of(tmp_path, 5, region, [*common, (7, BEHIND)]),
    ]
    _, regions, views = elect(lefts)
    (taken,) = regions.region_map.regions
    assert (taken.id, taken.start_key, taken.end_key, regions.refused) == (2, b"", b"", {})
    assert views[regions.numbers[2]]["write", b"z" + BEHIND.key] == BEHIND.value
    assert not any(region_id == 9 for region_id in regions.numbers)


def test_replica_removed_by_its_own_log_is_not_an_error(tmp_path: Path) -> None:
    learner = Peer(4, 4, "learner")
    region = region_of(*VOTERS, learner)
    common = [(6, None), (6, promote(learner)), (6, Change((("remove", VOTERS[0]),)))]
    lefts = [
        left_of(tmp_path, 1, region, common),
        left_of(tmp_path, 3, region, common),
        left_of(tmp_path, 4, region, [*common, (6, BEHIND)]),
    ]
    _, regions, views = elect(lefts)
    assert regions.refused == {}
    assert views[regions.numbers[2]]["write", b"z" + BEHIND.key] == BEHIND.value
    _, regions, _ = elect(lefts[:2])
    assert [(each, why.kind) for each, why in regions.refused.items()] == [(2, "not_leader")]
    assert "missing: store 2, 4" in regions.refused[2].message
    _, regions, _ = elect(lefts[:2], allow_minority=True)
    assert (regions.minority, regions.refused) == ((2,), {})
