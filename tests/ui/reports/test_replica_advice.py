"""A store is to be replaced only if the others are intact."""

from bkctl.keys import KeyRange
from bkctl.source.model.replica_check import Difference, ReplicaCheck
from bkctl.ui.reports.replicas import replica_lines


def advice(*damaged):
    differences = tuple(
        Difference(10 + n, KeyRange(b"a", b"b"), 0, (n,), (*{1, 2, 3} - {n},), error="bad block")
        for n in damaged
    )
    return "\n".join(replica_lines(ReplicaCheck(3, differences=differences)))


def test_one_damaged_store_is_replaced_but_several_are_kept():
    assert "Replace store 2." in advice(2)
    assert "Replace" not in advice(1, 2, 3)
    assert "Do not remove any of them" in advice(1, 2, 3)
