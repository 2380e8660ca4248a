"""`--resume` takes a new backup if GC has passed the interrupted one."""

import json

import pytest

from bkctl.codec.tso import compose
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.records import Lock
from tests.support.subprocess_runs import beside

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("source", ["option", "salvage", "pd"])
def test_a_new_backup_replaces_one_that_gc_has_passed(tmp_path, source):
    with Cluster(tmp_path, stores=1, replicas=1) as cluster:
        end_ts = cluster.now() - compose(1_200_000)
        cluster.lock(b"a", Lock("P", b"a", end_ts - 9, short_value=b"1"))
        job = "backup", "--db", cluster.store_path(1), "--storage", tmp_path / "r", "--json"
        job += "--jobs", 1, "--priority", "normal"
        first = beside(*job, "--end-ts", end_ts)
        assert first.returncode == 4, first.stderr
        cluster.share_lock(b"a", None)
        cluster.commit(b"a", end_ts - 9, end_ts - 8, b"1")
        cluster.placement.safe_point = point = end_ts + compose(600_000)
        job += (
            "--resume",
            *{
                "option": ("--gc-safe-point", point),
                "salvage": ("--gc-safe-point", point, "--skip-damaged"),
                "pd": ("--pd", cluster.pd_address, "--confirm", "none"),
            }[source],
        )
        if source != "salvage":
            named = beside(*job, "--name", json.loads(first.stdout)["name"])
            assert named.returncode == 2
            assert "remove --resume" in named.stderr
        done = beside(*job)
        assert done.returncode == 0, done.stderr
        assert "so a new backup is taken" in done.stderr
        assert json.loads(done.stdout)["end_ts"] > point
