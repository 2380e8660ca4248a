"""A container's limits count, and a restore's default number of workers follows them."""

import os

import pytest

from bkctl.maintain.fetch.download import FetchSettings
from bkctl.process.host import capacity
from bkctl.restore.cluster.jobs.workers import worker_count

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


@pytest.mark.parametrize(
    ("own", "files", "free"),
    [
        ("", {}, 9 << 10),
        ("0::/a", {"a/memory.max": "max", "a/memory.current": 500}, 9 << 10),
        ("0::/a/b", {"a/memory.max": 900, "a/memory.current": 500}, 400),
        ("0::/", {"memory.max": 900, "memory.high": 400, "memory.current": 500}, 0),
        (
            "0::/",
            {"memory.max": 900, "memory.current": 900}
            | {"memory.stat": "file 700\ninactive_file 200\nactive_file 100"},
            300,
        ),
        (
            V1,
            {"memory/memory.limit_in_bytes": 900, "memory/memory.usage_in_bytes": 800}
            | {"memory/memory.stat": "inactive_file 1\ntotal_inactive_file 200"},
            300,
        ),
    ],
)
def test_free_memory_is_the_least_of_the_host_and_the_cgroups(
    tmp_path, monkeypatch, own, files, free
):
    for name, content in {
        "own": own,
        "info": "MemFree: 1 kB\nMemAvailable:  9 kB",
        **files,
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    monkeypatch.setattr(capacity, "_OWN_GROUPS", tmp_path / "own")
    monkeypatch.setattr(capacity, "_GROUPS", tmp_path)
    monkeypatch.setattr(capacity, "_MEMORY_INFO", tmp_path / "info")
    assert capacity.free_memory() == free
