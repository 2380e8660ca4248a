"""Tests resolving the locks that clients left in a real TiKV, through a mock
cluster with its data.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.read_back import backup_of, pairs_in
from tests.support.fake_cluster.records import versioned
from tests.support.real_stores import truth, unpack

pytestmark = pytest.mark.thorough

_START = b"zz/lock/"


def test_a_backup_resolves_leftover_locks_and_is_exact(tmp_path: Path) -> None:
    (store,) = unpack("one", tmp_path / "real")
    (tmp_path / "cluster").mkdir()
    shutil.move(store / "db", tmp_path / "cluster" / "store-1")
    left = truth("one")["locks"]
    with Cluster(tmp_path / "cluster", stores=1, bounds=[_START, b"zz/lock/0005"]) as cluster:
        # The logs that TiKV wrote go, as its settings for them do not.
        cluster.state.stores[1].data.flush()
        locks = cluster.locks()
        assert {lock.start_ts for lock in locks.values()} == {each["start_ts"] for each in left}
        expected = cluster.contents(
            ignored={lock.start_ts for lock in locks.values()}, start=_START
        )
        # Their clients are long gone: what is not committed at the primary never will be.
        committed = {each["start_ts"] for each in left if "commit_ts" in each}
        found = {key: lock for key, lock in locks.items() if lock.start_ts in committed}
        assert len(found) == 9
        for key, lock in found.items():
            value = lock.short_value
            if value is None:
                value = cluster.state.stores[1].data.get("default", versioned(key, lock.start_ts))
            assert value is not None
            expected[key] = value
        window = ("--start-key", _START.hex())
        without = backup_of(cluster, "without", *window)
        assert without.returncode == 4, without.stderr
        done = backup_of(cluster, "b", "--resolve-locks", "--pd", cluster.pd_address, *window)
        assert done.returncode == 0, done.stderr
        assert pairs_in(tmp_path / "cluster" / "r" / "b") == expected
        assert expected == cluster.contents(start=_START)
        # Others lie before the window.
        assert {key for key in cluster.locks() if key >= _START} == set()
