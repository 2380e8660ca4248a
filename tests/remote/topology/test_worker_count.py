"""A host runs as many workers as br has threads, as far as it has idle cores and free memory."""

import pytest

from bkctl.remote.topology.executor import RemoteCluster
from bkctl.remote.topology.protocol import Greeting


def jobs_on(cores=16, load=2.0, free_gib=30, stores=1, **cluster):
    host = Greeting(cores, load, int(free_gib * 2**30), 0, (), "")
    return RemoteCluster(None, None, **cluster).jobs_on(host, stores)


@pytest.mark.parametrize(
    ("host", "jobs"),
    [
        ({}, 8),
        ({"cores": 1}, 1),
        ({"cores": 8}, 4),
        ({"cores": 64}, 8),
        ({"stores": 2}, 4),
        ({"cores": 64, "stores": 2}, 8),
        ({"free_gib": 3}, 3),
        ({"free_gib": 1.9}, 2),
        ({"free_gib": 1.1}, 1),
        ({"free_gib": 0}, 1),
        ({"cores": 64, "stores": 2, "free_gib": 6}, 3),
        ({"load": 10.0}, 6),
        ({"load": 40.0}, 4),
        ({"is_target": True}, 4),
        ({"jobs": 20, "free_gib": 1, "load": 40.0}, 20),
        ({"jobs": 99}, 64),
    ],
)
def test_workers_per_store(host, jobs):
    assert jobs_on(**host) == jobs
