"""Tests the rules for selecting a Region's replica, one case at a time."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.replica_choice import Choice, ReplicaCandidate
from tests.support.raft.choices import THREE, choose_of, chosen, replica_status


def gone(**facts: Any) -> ReplicaStatus:
    """Return the status of a removed replica (a tombstone)."""
    return replica_status((0, 5), state="tombstone", **facts)


ABSENT = replica_status((0, 0), state="absent", role="none", voters=(), conf_ver=0, version=0)


def store_of(choice: Choice, stores: dict[int, list[ReplicaStatus]]) -> int | None:
    return None if choice.best is None else [*stores][choice.best.number]


def test_newest_log_of_a_quorum_is_selected() -> None:
    stores = {1: [replica_status((6, 20))], 3: [replica_status((7, 9))]}
    choice = chosen(stores)
    assert store_of(choice, stores) == 3
    assert (choice.has_majority, choice.unfit, choice.decided) == (True, "", (1,))


def test_logs_with_the_newest_term_all_count_as_committed() -> None:
    stores = {
        1: [replica_status((7, 20))],
        2: [replica_status((7, 9))],
        3: [replica_status((6, 30))],
    }
    choice = chosen(stores)
    assert store_of(choice, stores) == 1
    assert sorted(choice.decided) == [0, 1]


def test_missing_quorum_is_reported() -> None:
    choice = chosen({2: [replica_status()]})
    assert choice.lacking == (
        "no Raft quorum: 1 of the Region's 3 voters are available, fewer than a majority; "
        "missing: store 1, 3"
    )


def test_half_of_the_voters_is_not_a_quorum() -> None:
    assert not chosen({1: [replica_status(voters=(1, 2))]}).has_majority


def test_joint_consensus_needs_both_quorums() -> None:
    joint: dict[str, Any] = {"voters": (3, 4, 5), "outgoing": THREE}
    assert chosen({n: [replica_status(**joint)] for n in (1, 3, 4)}).has_majority
    assert not chosen({n: [replica_status(**joint)] for n in (1, 2, 3)}).has_majority
    assert not chosen({n: [replica_status(**joint)] for n in (3, 4, 5)}).has_majority


def test_learners_do_not_count_toward_the_quorum() -> None:
    stores = {
        1: [replica_status((6, 10))],
        2: [replica_status((6, 11))],
        4: [replica_status((9, 99), role="learner")],
    }
    choice = chosen(stores)
    assert store_of(choice, stores) == 2
    assert not chosen({n: s for n, s in stores.items() if n != 1}).has_majority


def test_a_witness_with_the_newest_log_has_nothing_to_read() -> None:
    witness = replica_status((7, 11), role="witness")
    choice = chosen({1: [replica_status((7, 10))], 2: [witness]})
    assert "witness" in choice.unfit
    stores = {2: [witness], 1: [replica_status((7, 11))]}
    choice = chosen(stores)
    assert (store_of(choice, stores), choice.unfit) == (1, "")


def test_newest_replica_is_unreadable_while_it_waits_for_its_data() -> None:
    choice = chosen({1: [replica_status((7, 10))], 2: [replica_status((7, 11), state="applying")]})
    assert "is waiting for its data" in choice.unfit


def test_merged_region_is_omitted() -> None:
    merged = gone(version=4, conf_ver=2, merge_target=(9, 3))
    stale = replica_status((6, 99), version=3)
    assert choose_of({1: [merged], 2: [stale], 3: [stale]}) == {}
    merging = replica_status(version=4, conf_ver=2, state="merging", merge_target=(9, 3))
    assert choose_of({2: [merging], 1: [merged], 3: [merging]}) == {}


def test_stale_replica_is_ignored_if_others_have_newer_membership() -> None:
    removed = gone(conf_ver=5, role="none", voters=(4, 5, 6))
    choice = chosen({1: [removed], 2: [removed], 3: [replica_status()]})
    assert choice.best is None
    assert not choice.has_majority


def test_removed_replica_does_not_count_toward_the_quorum() -> None:
    # Removed before they heard why: by their records they still vote.
    removed = gone(conf_ver=1)
    choice = chosen({1: [removed], 2: [removed], 3: [replica_status(version=2)]})
    assert choice.lacking == (
        "no Raft quorum: 1 of the Region's 3 voters are available, fewer than a majority; missing: "
        "store 1 (its replica was removed), 2 (its replica was removed)"
    )


def test_peer_not_yet_created_counts_as_available_with_an_empty_log() -> None:
    ids = ((1, 1), (2, 22), (3, 3))
    now = replica_status(conf_ver=5, peer_ids=ids)
    # The one before it was removed, be it by its own log or not.
    for before in (gone(conf_ver=1), gone(conf_ver=2, role="none", voters=(1, 3))):
        assert chosen({1: [now], 2: [before]}).has_majority
    assert chosen({1: [now], 2: []}).has_majority
    assert chosen({1: [now], 2: [ABSENT]}).has_majority


def test_a_removed_replica_with_the_newest_record_does_not_end_the_region() -> None:
    removed = gone(conf_ver=6, role="learner", peer_ids=((1, 1), (2, 2), (3, 3), (4, 4)))
    stores = {1: [replica_status()], 2: [replica_status((6, 11))], 4: [removed]}
    choice = chosen(stores)
    assert store_of(choice, stores) == 2
    assert choice.has_majority


def test_region_that_is_only_in_raft_logs_is_not_selected() -> None:
    assert choose_of({1: [ABSENT], 2: [ABSENT]}) == {}


def test_equal_logs_prefer_a_replica_with_data_then_the_first_store() -> None:
    stores = {1: [replica_status(state="applying")], 2: [replica_status()], 3: [replica_status()]}
    assert store_of(chosen(stores), stores) == 2


def test_replica_with_a_replay_error_is_unavailable() -> None:
    trouble = replica_status((9, 9), trouble="may lose data")
    stores = {1: [replica_status()], 2: [trouble], 3: [replica_status((6, 11))]}
    choice = chosen(stores)
    assert (store_of(choice, stores), choice.has_majority, choice.unfit) == (3, True, "")
    assert not chosen({1: [replica_status()], 2: [trouble]}).has_majority
    assert chosen({1: [trouble], 2: [trouble]}).unfit == "may lose data"


MERGING: dict[str, Any] = {"state": "merging", "version": 4, "conf_ver": 2, "merge_target": (9, 3)}


def test_merging_region_is_read_if_its_target_is_unchanged() -> None:
    target = replica_status(region_id=9, version=3)
    pair = [replica_status(**MERGING), target]
    assert chosen({1: pair, 2: pair}).unfit == ""


def test_merging_region_with_an_unknown_target_may_be_merged() -> None:
    source = replica_status(**MERGING)
    elsewhere = replica_status(region_id=9, version=3, voters=(3, 4, 5))
    for others in ([], [elsewhere], [gone(region_id=9, version=3)]):
        found = chosen({1: [source, *others], 2: [source, *others]})
        assert "may already have been merged" in found.unfit
        stores = {1: [source, *others], 2: [source, *others]}
        assert choose_of(stores, allow_minority=True)[2].unfit == ""


def test_region_may_be_merged_if_its_target_changed_on_a_store_without_it() -> None:
    moved = replica_status(region_id=9, version=7, voters=(4, 5, 6))
    source = replica_status(**MERGING)
    stores = {1: [source], 2: [source], 4: [moved], 5: [moved]}
    assert "has changed since" in chosen(stores).unfit
    # Where it is, the other's log would have merged it.
    changed = replica_status((9, 9), region_id=9, version=7)
    stores = {1: [source, changed], 2: [source], 3: [replica_status(version=3)]}
    assert chosen(stores).unfit == ""


def test_merge_uncertainty_propagates_along_a_chain_of_merges() -> None:
    first = replica_status(**MERGING)
    second = replica_status(region_id=9, state="merging", version=3, merge_target=(11, 2))
    found = choose_of({1: [first, second], 2: [first, second]})
    assert "Region 11" in found[9].unfit
    assert "Region 9" in found[2].unfit


def test_a_choice_records_its_region_and_newest_configuration() -> None:
    old, new = replica_status((6, 11)), replica_status(conf_ver=2)
    best = ReplicaCandidate(0, old)
    assert chosen({1: [old], 2: [new]}) == Choice(2, new, best, (0, 1), "", "", is_troubled=False)


def test_omitted_regions_do_not_end_the_selection() -> None:
    merged = gone(region_id=3, version=4, merge_target=(9, 3))
    assert list(choose_of({1: [ABSENT, merged, replica_status(region_id=9)]})) == [9]


@pytest.mark.parametrize("trouble", ["", "the log is corrupt"])
def test_a_region_without_a_voters_log_gives_the_reason(trouble: str) -> None:
    learner = replica_status(role="learner", trouble=trouble)
    choice = chosen({4: [learner]})
    reason = trouble or "no available store has a voting replica of the Region"
    assert choice == Choice(2, learner, None, (), choice.lacking, reason, bool(trouble))
    assert "0 of the Region's 3 voters" in choice.lacking


def test_a_record_without_voters_has_no_quorum() -> None:
    assert chosen({1: [replica_status(voters=())]}).lacking == "the Region's record lists no voters"


def test_a_replica_without_a_term_or_a_removed_one_is_never_selected() -> None:
    assert chosen({1: [replica_status((0, 9))]}).best is None
    earlier = replica_status((9, 9), state="tombstone", conf_ver=0, peer_ids=((2, 22),))
    assert chosen({1: [replica_status()], 2: [earlier]}).best.number == 0


def test_a_tombstone_without_peers_counts_only_if_it_is_older() -> None:
    assert not chosen({1: [replica_status(version=2)], 2: [gone(peer_ids=())]}).has_majority


@pytest.mark.parametrize(
    ("state", "reason"), [("unavailable", "waiting for its data"), ("odd", "its state is odd")]
)
def test_an_unreadable_newest_replica_gives_its_state(state: str, reason: str) -> None:
    assert reason in chosen({1: [replica_status(state=state)]}).unfit


def test_allow_minority_falls_back_to_the_newest_readable_learner() -> None:
    def learner(index: int, **facts: Any) -> list[ReplicaStatus]:
        return [replica_status((6, index), role="learner", **facts)]

    unreadable = {7: learner(99, trouble="corrupt"), 8: learner(99, state="applying")}
    stores = {4: learner(10), 5: learner(11), 6: learner(11), **unreadable}
    choice = choose_of(stores, allow_minority=True)[2]
    assert (store_of(choice, stores), choice.unfit, choice.is_troubled) == (5, "", False)
    assert (choice.has_majority, choice.decided) == (False, ())
    assert choose_of(unreadable, allow_minority=True) == choose_of(unreadable)
    stores[1] = [replica_status((6, 1))]
    assert store_of(choose_of(stores, allow_minority=True)[2], stores) == 1


def test_allow_minority_reads_a_region_that_may_be_merged() -> None:
    assert choose_of({1: [replica_status(**MERGING)]}, allow_minority=True)[2].unfit == ""


@pytest.mark.parametrize(
    "facts", [{"state": "normal"}, {"merge_target": None}, {"is_proved": True}]
)
def test_only_an_unproved_pending_merge_is_in_doubt(facts: dict[str, Any]) -> None:
    assert chosen({n: [replica_status(**MERGING | facts)] for n in THREE}).unfit == ""


@pytest.mark.parametrize("state", ["merging", "tombstone", "absent"])
def test_a_changed_target_shows_no_merge_only_if_its_store_still_has_the_source(state: str) -> None:
    source, target = replica_status(**MERGING), replica_status(region_id=9, version=4)
    own = replica_status((6, 1), state=state)
    stores = {1: [source, target], 2: [source], 3: [own, replace(target, last_index=11)]}
    assert ("has changed since" in chosen(stores).unfit) is (state != "merging")


def test_an_unchanged_target_proves_that_the_merge_is_pending_on_any_store() -> None:
    source, target = replica_status(**MERGING), replica_status(region_id=9, version=3)
    assert chosen({3: [target], 1: [source, target], 2: [source]}).unfit == ""


@pytest.mark.parametrize(("peer", "conf_ver", "counts"), [(2, 0, False), (22, 1, True)])
def test_the_peer_id_of_a_tombstone_decides_whether_the_voter_was_removed(
    peer: int, conf_ver: int, counts: bool
) -> None:
    stores = {1: [replica_status(version=2)], 2: [gone(conf_ver=conf_ver, peer_ids=((2, peer),))]}
    assert chosen(stores).has_majority is counts


def test_a_store_that_was_not_read_is_not_said_to_have_removed_its_replica() -> None:
    stores = {1: [replica_status(version=2)], 4: [gone()], 5: [gone()]}
    assert chosen(stores).lacking.endswith("missing: store 2, 3")
