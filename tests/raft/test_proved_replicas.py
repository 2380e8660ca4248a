"""Which replicas a proof covers, and how they are selected."""

import pytest

from bkctl.keys import KeyRange, KeySet
from bkctl.raft.raft_apply.proved import mark_proved
from bkctl.raft.replica_choice import Choice, ReplicaCandidate, accept_proved
from bkctl.store.datadir.proof import Proof, RegionTarget
from tests.support.raft.choices import choose_of, chosen, replica_status

PROOF = Proof(
    7,
    KeySet.of([KeyRange(b"a", b"")]),
    (
        RegionTarget(b"a", b"c", 2, 5, 5),
        RegionTarget(b"c", b"e", 3, 5, 5),
        RegionTarget(b"g", b"", 4, 5, 5),
    ),
)


@pytest.mark.parametrize(
    ("change", "is_proved"),
    [
        pytest.param({}, True, id="same"),
        pytest.param({"region_id": 9, "version": 6, "end_key": b"b"}, True, id="split"),
        pytest.param({"version": 7, "end_key": b"e"}, True, id="merged"),
        pytest.param({"version": 7, "end_key": b""}, False, id="merged with unproved keys"),
        pytest.param({"version": 4}, False, id="older"),
        pytest.param({"peer_ids": ((1, 50),)}, True, id="a new peer with the target"),
        pytest.param({"applied_to": 4}, False, id="below the target"),
        pytest.param({"role": "witness"}, False, id="witness"),
        pytest.param({"state": "applying"}, False, id="applying a snapshot"),
        pytest.param({"state": "tombstone"}, False, id="removed"),
    ],
)
def test_a_proof_covers_only_the_keys_of_its_targets(change, is_proved):
    status = replica_status(**{"start_key": b"a", "end_key": b"c", "version": 5} | change)
    assert [each.is_proved for each in mark_proved([status], PROOF)] == [is_proved]


def test_a_proved_replica_needs_no_quorum():
    choice = chosen({1: [replica_status((9, 99))], 2: [replica_status(is_proved=True)]})
    assert (choice.best.number, choice.has_majority, choice.decided) == (1, True, ())


def test_a_store_without_its_log_counts_toward_no_quorum():
    assert not chosen({1: [replica_status()], 2: [replica_status(is_proved=False)]}).has_majority


def test_a_region_that_a_proved_one_has_replaced_is_left_out():
    merged = replica_status(region_id=3, version=4, is_proved=True)
    assert list(choose_of({1: [replica_status(end_key=b"m")], 2: [merged]})) == [3]


def test_a_region_outside_the_asked_keys_needs_no_proof_and_is_not_selected():
    (outside,) = mark_proved([replica_status(end_key=b"a")], PROOF)
    assert not outside.lacks_proof
    assert not choose_of({1: [outside], 2: [replica_status(end_key=b"a")]})


@pytest.mark.parametrize(
    ("applied_to", "commit", "is_accepted"), [(5, 5, True), (4, 4, False), (5, 4, False)]
)
def test_a_replayed_replica_needs_no_quorum_if_committed_entries_reach_the_target(
    applied_to, commit, is_accepted
):
    status = replica_status(
        start_key=b"a", end_key=b"c", version=5, applied_to=applied_to, commit=commit
    )
    assert accept_proved(choose_of({1: [status]}), PROOF)[2].has_majority is is_accepted


def test_all_proved_replicas_of_the_newest_version_can_be_read():
    old, new = (replica_status(version=each, is_proved=True) for each in (1, 2))
    unproved, other = replica_status(version=2, conf_ver=5), replica_status(region_id=9)
    found = choose_of({1: [old], 2: [new], 3: [new], 4: [unproved, other]})
    assert found[2] == Choice(2, new, ReplicaCandidate(1, new), (), "", "", proved=(1, 2))


@pytest.mark.parametrize(
    ("change", "store"),
    [({}, 1), ({"trouble": "corrupt"}, 0), ({"state": "applying"}, 0), ({"end_key": b"z"}, 0)],
)
def test_a_replica_that_was_split_from_a_proved_one_is_current(change, store):
    proved = replica_status(end_key=b"m", is_proved=True)
    split = replica_status(**{"version": 2, "end_key": b"c"} | change)
    assert chosen({1: [proved], 2: [split]}).proved == (store,)


def test_a_region_that_is_left_out_does_not_end_the_selection():
    proved = replica_status(region_id=7, start_key=b"x", is_proved=True)
    unasked = replica_status(region_id=8, end_key=b"a", is_proved=False, is_asked=False)
    old = replica_status(start_key=b"a", end_key=b"c", is_proved=False, is_asked=False)
    newer = replica_status(start_key=b"a", end_key=b"b", version=2)
    assert list(choose_of({1: [proved, unasked, old], 2: [newer]})) == [7, 2]


def test_a_proof_replaces_only_a_missing_quorum():
    status = replica_status(start_key=b"a", end_key=b"c", version=5)
    with_quorum = choose_of({1: [status], 2: [status]})
    assert accept_proved(with_quorum, PROOF) == with_quorum
    choice = accept_proved(choose_of({9: [], 1: [status]}), PROOF)[2]
    assert choice == Choice(2, status, ReplicaCandidate(1, status), (), "", "", proved=(1,))
