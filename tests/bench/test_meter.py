"""The benchmarks' probe still knows the stages, reads and requests of a backup."""

import json

import pytest

from bkctl.bench.measure import run_bkctl
from tests.integration.benchmark_meter import CONTROL, OUTSIDE, Meter, probe_variables
from tests.support.fake_cluster.cluster import Cluster
from tests.support.source.running_stores import write_raft_logs


@pytest.mark.thorough
def test_a_night_is_divided_into_its_stages(tmp_path):
    with Cluster(tmp_path, stores=1, has_raft=True, version="8.5.8") as cluster:
        words = "backup", "--db", cluster.store_path(1), "--pd", cluster.pd_address, "--jobs", 1
        words += "--storage", tmp_path / "repo", "--incremental", "--priority", "normal"
        for value in (b"old", b"new"):
            cluster.commit(b"key", cluster.now(), cluster.now(), value)
            write_raft_logs(cluster)
            with (meter := Meter(tmp_path, {})).running() as runs:
                runs.append(run_bkctl(words, tmp_path, variables=probe_variables(tmp_path)))
    confirmation = {"rest of the confirmation", "totals", "sample", "checksums"}
    assert {*meter.stages} == {OUTSIDE, "scan", *confirmation}
    assert sum(each[CONTROL] for each in meter.stages.values()) == pytest.approx(runs[0].cpu)
    read = sum(meter.reads[each][CONTROL] for each in confirmation)
    assert read == json.loads(runs[0].stdout)["confirmation"]["bytes_read"] > 0
    assert meter.requests["sample"]["KvScan"]
    assert sum(each["backup"] for each in meter.requests.values()) == 1
