"""Tests the history of a running cluster against the stand-in."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.errors import GcPassedError, UsageError
from bkctl.history.model import KeyHistory, Version
from bkctl.history.sources import cluster as source
from bkctl.history.sources.cluster import cluster_history
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.orphans import Orphan

LONG = b"x" * 300


def test_versions_are_read_across_regions_and_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "_MOST_SKIPPED", 2)
    keys = [b"key-%06d" % number for number in range(30)]
    with Cluster(tmp_path, bounds=keys[5::10]) as cluster:
        old = cluster.now()
        for key in keys:
            cluster.commit(key, old, cluster.now(), LONG + key)
        start_ts, txn, commit_ts = cluster.now(), cluster.now(), cluster.now()
        values = {keys[number]: LONG for number in (0, 2, 5, 14, 29)}
        Orphan(txn, values, tuple(values), (keys[0],), commit_ts).leave_in(cluster)
        cluster.roll_back(keys[7], cluster.now())
        cluster.advance(60)
        cluster.faults.next("RawScan", Fault.SPLIT, Fault.MOVE_LEADER, times=4)
        with cluster_history(cluster.pd_address, None, start_ts, 1 << 62, print) as history:
            assert list(history.changed(b"", b"")) == [
                KeyHistory(key, LONG + key, [Version(commit_ts, txn, LONG)]) for key in values
            ]
            assert history.end_ts < cluster.now()
            assert "is in the future" in history.notes[0]
            assert list(map(list, history.schemas())) == [[], []]
            assert cluster.placement.service_safe_points
            cluster.placement.safe_point = commit_ts
            with pytest.raises(GcPassedError, match=str(commit_ts)):
                list(history.changed(b"", b""))
        assert not cluster.placement.service_safe_points
        with (
            pytest.raises(GcPassedError, match="--storage and --log"),
            cluster_history(cluster.pd_address, None, start_ts, None, print),
        ):
            pass


def test_api_v2_is_refused_by_name(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path, stores=1, api_version=2) as cluster,
        pytest.raises(UsageError, match="with API V2; only API V1"),
        cluster_history(cluster.pd_address, None, 1, None, print),
    ):
        pass
