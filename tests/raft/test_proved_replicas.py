"""Which replicas a proof covers, and how they are selected."""

import pytest

from bkctl.raft.raft_apply.proved import mark_proved
from bkctl.store.datadir.owner import Owner, Proof, ProvedReplica
from tests.raft.test_replica_choice import choose_of, chosen, replica_status

PROOF = Proof(
    Owner(1, 100, "kv1", 0, 20, ""),
    7,
    (
        ProvedReplica(b"a", b"c", 2, 5, 1),
        ProvedReplica(b"c", b"e", 3, 5, 1),
        ProvedReplica(b"g", b"", 4, 5, 1),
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
        pytest.param({"peer_ids": ((1, 50),)}, False, id="another peer"),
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
