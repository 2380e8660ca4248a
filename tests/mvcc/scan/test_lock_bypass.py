"""Test that a scan ignores the locks of transactions that can only commit after its timestamp."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from bkctl.errors import KeyIsLockedError
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX
from bkctl.mvcc.format.lock import DecidedLock
from bkctl.mvcc.scan.lock_bypass import Bypass
from bkctl.mvcc.scan.lock_resolution import LockDecider
from bkctl.mvcc.scan.snapshot_scan import EntryScanner
from bkctl.store.db.database import Database
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.records import Lock

START_TS, END_TS = 10, 20


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster in which one transaction has 100 secondary locks, and no primary lock yet."""
    with Cluster(tmp_path, stores=1) as cluster:
        for number in range(100):
            lock = Lock("P", b"primary", START_TS, short_value=b"v", min_commit_ts=START_TS + 1)
            cluster.lock(b"key%d" % number, lock)
        yield cluster


def check(cluster: Cluster, *known: int) -> list[DecidedLock]:
    cluster.state.stores[1].data.flush()
    database = Database(cluster.store_path(1), cluster.store_path(1))
    try:
        return EntryScanner(database, DATA_PREFIX, DATA_END, 0, END_TS).check_locks(
            LockDecider(lambda: [database]), Bypass(END_TS, known, lambda: [database])
        )
    finally:
        database.close()


def test_a_pushed_primary_lock_frees_all_keys(cluster: Cluster) -> None:
    cluster.lock(b"primary", Lock("P", b"primary", START_TS, min_commit_ts=END_TS + 1))
    assert check(cluster) == []


@pytest.mark.parametrize(
    "primary",
    [
        Lock("P", b"primary", START_TS, min_commit_ts=END_TS),
        Lock("P", b"primary", START_TS + 1, min_commit_ts=END_TS + 1),
        Lock("P", b"another", START_TS, min_commit_ts=END_TS + 1),
        Lock("S", b"primary", START_TS, min_commit_ts=END_TS + 1),
    ],
    ids=["not past the timestamp", "another transaction", "not a primary", "pessimistic"],
)
def test_other_locks_on_the_primary_key_prove_nothing(cluster: Cluster, primary: Lock) -> None:
    cluster.lock(b"primary", primary)
    with pytest.raises(KeyIsLockedError):
        check(cluster)


def test_only_the_known_transactions_are_bypassed(cluster: Cluster) -> None:
    assert check(cluster, START_TS) == []
    with pytest.raises(KeyIsLockedError):
        check(cluster, START_TS + 1)


def test_many_locks_of_one_transaction_are_reported_as_one_entry(cluster: Cluster) -> None:
    cluster.commit(b"primary", START_TS, END_TS + 1, b"v")
    assert check(cluster) == [
        DecidedLock(b"key0", b"primary", START_TS, END_TS + 1, count=100, last_key=b"key99")
    ]
