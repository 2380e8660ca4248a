"""A container's limits count, and a restore's default number of workers follows them."""

import os

import pytest

from bkctl.maintain.fetch.download import FetchSettings
from bkctl.process import capacity
from bkctl.restore.cluster.workers import worker_count

V1 = "4:memory:/pod\n3:cpu,cpuacct:/pod\n"
PERIOD = {"cpu,cpuacct/cpu.cfs_period_us": "100000"}


@pytest.mark.parametrize(
    ("own", "files", "cores", "workers"),
    [
        ("", {}, 32, (32, 4)),
        ("0::/a/b", {"a/b/cpu.max": "max 100000", "memory.max": "max"}, 32, (32, 4)),
        ("0::/a/b", {"a/b/cpu.max": "900000 100000", "a/cpu.max": "550000 100000"}, 6, (6, 4)),
        ("0::/", {"cpu.max": "50000 100000"}, 1, (4, 1)),
        ("0::/", {"memory.max": 2 << 30}, 32, (8, 4)),
        (V1, PERIOD | {"cpu,cpuacct/cpu.cfs_quota_us": -1}, 32, (32, 4)),
        (V1, PERIOD | {"cpu,cpuacct/cpu.cfs_quota_us": 200000}, 2, (4, 2)),
        (V1, {"memory/pod/memory.limit_in_bytes": 1 << 20}, 32, (1, 1)),
    ],
)
def test_limits(tmp_path, monkeypatch, own, files, cores, workers):
    for name, content in {"own": own, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    monkeypatch.setattr(capacity, "_OWN_GROUPS", tmp_path / "own")
    monkeypatch.setattr(capacity, "_GROUPS", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(32))
    monkeypatch.setattr(os, "sysconf", lambda name: 1 << 20)
    default = FetchSettings(has_default_jobs=True)
    assert capacity.cores() == cores
    assert tuple(worker_count(default, is_in_use=each) for each in (False, True)) == workers
    assert worker_count(FetchSettings(jobs=7), is_in_use=True) == 7
