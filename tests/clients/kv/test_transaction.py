"""Two-phase commit writes all keys or none, even while Regions change."""

from __future__ import annotations

import random
import threading
from pathlib import Path

import pytest

from bkctl.clients.kv import transaction
from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.kv.one_phase import write_marker
from bkctl.clients.kv.transaction import Change, Transaction
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.records import Lock, encode_key
from tests.support.soak import rounds

ROUNDS = rounds(2, soak=80)
_TROUBLE = (
    *(Fault.SPLIT, Fault.MERGE, Fault.MOVE_LEADER, Fault.MOVE_PEER, Fault.NO_LEADER),
    *(Fault.BUSY, Fault.CUT, Fault.LOST_ANSWER),
)
_HOUR = 3600_000 << 18


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(ROUNDS))
def test_all_keys_are_written_with_one_commit_timestamp(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    draw = random.Random(seed)
    monkeypatch.setattr(transaction, "_REQUEST_BYTES", 2000)
    keys = [b"k%03d" % number for number in range(100)]
    changes: list[Change] = [
        (key, draw.randbytes(draw.choice((0, 10, 255, 256))) if draw.random() < 0.7 else None)
        for key in keys
    ]
    with Cluster(tmp_path, stores=3, bounds=[b"k020", b"k050"], seed=seed) as cluster:
        for key in keys[::3]:
            cluster.commit(key, cluster.now(), cluster.now(), b"before")
        # A client died here, long ago.
        cluster.lock(keys[5], Lock("D", keys[5], cluster.now() - _HOUR))
        before = cluster.contents(cluster.now(), ignored=[cluster.locks()[keys[5]].start_ts])
        cluster.state.split_keys += [encode_key(key) for key in keys]
        cluster.faults.often(0.04, *_TROUBLE)
        with PdClient(cluster.pd_address) as pd:
            written = Transaction(StoreClient(pd), pd.tso(), changes, jobs=3)
            written.prewrite()
            commit_ts = written.commit()
            written.roll_back()
        cluster.faults.stop()
        assert cluster.locks() == {}
        assert cluster.contents() == {key: value for key, value in changes if value is not None}
        assert cluster.contents(commit_ts - 1) == before


def test_the_primary_lock_is_renewed_during_a_stall(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction, "_HEARTBEAT_SECONDS", 0.05)
    renew, renewed = Transaction._renew, threading.Event()

    def watch(own: Transaction) -> None:
        renew(own)
        if any(each.ttl > 100_000 for each in cluster.locks().values()):
            renewed.set()

    monkeypatch.setattr(Transaction, "_renew", watch)
    with Cluster(tmp_path, stores=1, bounds=[b"b"]) as cluster, PdClient(cluster.pd_address) as pd:
        stores = StoreClient(pd)
        written = Transaction(stores, pd.tso(), [(b"a", b"1"), (b"b", b"2")], jobs=1)
        with written.kept_alive():
            written.prewrite()
            cluster.advance(100)
            written._started_at -= 100
            assert renewed.wait(30)
            assert LockResolver(stores).resolve(b"a", b"c", pd.tso()) is not None
            written.commit()
        assert (cluster.contents(), cluster.locks()) == ({b"a": b"1", b"b": b"2"}, {})


def test_a_marker_is_written_and_deleted(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        write_marker(StoreClient(pd), b"m", b"1")
        assert cluster.contents() == {b"m": b"1"}
        write_marker(StoreClient(pd), b"m", None)
        assert (cluster.contents(), cluster.locks()) == ({}, {})


def test_a_client_that_outlasts_stalls_has_no_shorter_limit(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        with PdClient(cluster.pd_address, stall_seconds=120) as pd:
            assert min(pd.deadline().left, pd.region_deadline(15).left) > 100
        with PdClient(cluster.pd_address) as pd:
            assert pd.region_deadline(15).left <= 15


def test_a_write_conflict_is_reported_and_leaves_no_locks(tmp_path: Path) -> None:
    changes: list[Change] = [(b"a", b"1"), (b"m", b"2"), (b"z", None)]
    with Cluster(tmp_path, stores=1, bounds=[b"f", b"p"]) as cluster:
        with PdClient(cluster.pd_address) as pd:
            written = Transaction(StoreClient(pd), pd.tso(), changes, jobs=2)
            cluster.commit(b"z", cluster.now(), cluster.now(), b"theirs")
            with pytest.raises(ClusterError, match="key 7A was written by another client"):
                written.prewrite()
            written.roll_back()
        assert cluster.locks() == {}
        assert cluster.contents() == {b"z": b"theirs"}


def test_a_running_transaction_is_waited_for_and_not_rolled_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction, "_OTHERS_SECONDS", 0.3)
    with Cluster(tmp_path, stores=1) as cluster:
        theirs = Lock("P", b"b", cluster.now(), ttl=60_000, short_value=b"theirs")
        cluster.lock(b"b", theirs)
        with PdClient(cluster.pd_address) as pd:
            written = Transaction(StoreClient(pd), pd.tso(), [(b"a", b"1"), (b"b", b"2")], jobs=1)
            with pytest.raises(ClusterError, match="key 62 is locked since"):
                written.prewrite()
            written.roll_back()
        assert cluster.locks() == {b"b": theirs}


def test_a_transaction_rolled_back_by_another_client_is_not_committed(tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1, bounds=[b"b"]) as cluster:
        with PdClient(cluster.pd_address) as pd:
            stores = StoreClient(pd)
            late = Transaction(stores, pd.tso(), [(b"a", b"1"), (b"b", b"2")], jobs=1)
            late.prewrite()
            cluster.advance(3600)
            other = Transaction(stores, pd.tso(), [(b"a", b"theirs")], jobs=1)
            other.prewrite()
            other.commit()
            with pytest.raises(ClusterError, match="another client rolled it back"):
                late.commit()
            late.roll_back()
        assert cluster.locks() == {}
        assert cluster.contents() == {b"a": b"theirs"}
