"""Test the workers that run on a cluster's hosts without opening its stores."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bkctl.process.workers.job_loop import JobLoop
from bkctl.process.workers.pool import Emitted, JobDone
from bkctl.remote.topology.executor import RemoteCluster, topology_executor
from bkctl.remote.topology.login import Login
from bkctl.remote.topology.topology_file import read_topology
from bkctl.source.dispatch.executor import StoreJob
from bkctl.storage.url import parse_storage
from tests.remote.topology.host_jobs import Read, read, refuse
from tests.support.ssh_hosts import USER, SshHosts

pytestmark = pytest.mark.thorough


def run_all(pool, jobs):
    """Submit each (job, near) pair to the pool, and return the emitted messages by job name."""
    messages = {job.name: [] for job, _ in jobs}
    loop = JobLoop(pool, submit=lambda job: pool.submit(StoreJob(0, "", read, job[0]), job[1]))
    for job in jobs:
        loop.submit(job)
    for event in loop.run():
        if isinstance(event, Emitted):
            messages[event.job.job.name].append(event.event)
        else:
            assert isinstance(event, JobDone)
    return messages


def test_jobs_run_near_their_stores_and_survive_a_lost_host(tmp_path):
    for folder, name in (("backups", "a"), ("backups", "b"), ("private/log", "c")):
        (tmp_path / folder).mkdir(exist_ok=True, parents=True)
        (tmp_path / folder / name).write_text(name)
    (tmp_path / "work").mkdir()
    spec = replace(parse_storage(str(tmp_path / "backups")), overlay=str(tmp_path / "private/log"))
    warnings = []
    with SshHosts(tmp_path / "home") as hosts:
        hosts.add([tmp_path / "gone-1"])
        hosts.add([tmp_path / "gone-2"])
        login = Login(USER, hosts.cluster_dir / "ssh/id_rsa", tmp_path / "known", True)
        cluster = RemoteCluster(read_topology(str(hosts.cluster_dir / "meta.yaml")), login, 1)
        with (
            topology_executor(cluster, warnings.append) as executor,
            executor.without_stores(tmp_path / "work") as pool,
        ):
            first, second = ["127.0.0.1:20160"], ["127.0.0.1:20161"]
            relayed = run_all(pool, [(Read(spec, "a"), second), (Read(spec, "b"), first)])
            assert [each[1][:2] for each in relayed.values()] == [(b"a", "relay"), (b"b", "relay")]
            folders = [each[1][2] for each in relayed.values()]
            assert sorted(folders) == sorted((tmp_path / "work").iterdir())

            assert pool.keep_readers(spec, ["a", "log/c"]) == ""
            direct = run_all(pool, [(Read(spec, "a"), first), (Read(spec, "log/c"), second)])
            assert direct["a"][1] == (b"a", "local", folders[1])
            assert direct["log/c"][1] == (b"c", "local", folders[0])
            assert not warnings

            again = run_all(pool, [(Read(spec, "a", dies_once=tmp_path / "died"), first)])
            assert again["a"] == ["begun", (b"a", "local", folders[0])]
            assert ["TiKV 127.0.0.1:20160" in each for each in warnings] == [True]

            assert pool.keep(refuse, Read(spec, "a")) == "TiKV 127.0.0.1:20161: no route"
            assert not folders[0].exists()
