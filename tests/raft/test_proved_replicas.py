"""Which replicas a proof covers, and how they are selected."""

import pytest

from bkctl.keys import KeyRange, KeySet
from bkctl.raft.raft_apply.proved import mark_proved
from bkctl.raft.replica_choice import accept_proved
from bkctl.store.datadir.proof import Proof, RegionTarget
from tests.raft.test_replica_choice import choose_of, chosen, replica_status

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
def test_what_a_proof_covers(change, is_proved):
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
