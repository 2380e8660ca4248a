"""A restore refuses what cannot fit, and stops before a store that is in use becomes full."""

from collections import defaultdict

import pytest

from bkctl.clients.pd import PdClient
from bkctl.clients.pd_http.store_states import read_size
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError
from bkctl.restore.cluster.checks.space import Space
from bkctl.restore.cluster.request import ClusterRequest
from tests.restore.into_cluster import restore
from tests.support.fake_cluster import web
from tests.support.fake_cluster.cluster import Cluster

pytestmark = pytest.mark.usefixtures("at_once")
CAPACITY = 1000 << 30


@pytest.fixture
def available(monkeypatch):
    """Return a mapping from a store's ID to a function for the free space that PD reports."""
    plain, free = web._store, defaultdict(lambda: lambda: CAPACITY)

    def listed(state, store):
        found = plain(state, store)
        found["status"] |= {"capacity": "1000GiB", "available": f"{free[store.id]()}B"}
        return found

    monkeypatch.setattr(web, "_store", listed)
    return free


@pytest.mark.parametrize("stores", [3, 4])
def test_one_full_store_matters_only_if_it_needs_a_replica(archive, tmp_path, available, stores):
    available[1] = lambda: CAPACITY // 20 + 100
    with Cluster(tmp_path, stores=stores) as cluster:
        done = restore(archive, cluster, tmp_path, "--dry-run", "--json")
    if stores == 3:
        assert (done.code, "does not fit" in done.stderr) == (2, True)
    else:
        needed, free = 3 * done.document["size"], 3 * (950 << 30) + 100
        assert done.document["space"] == {"needed": needed, "free": free, "replicas": 3}


def test_a_restore_stops_above_the_reserve_and_is_resumed(
    archive, tmp_path, available, monkeypatch
):
    monkeypatch.setattr("bkctl.restore.cluster.checks.space._POLL_SECONDS", 0)
    with Cluster(tmp_path, stores=1) as cluster:
        available[1] = lambda: 60 << 30 if cluster.contents() else CAPACITY
        done = restore(archive, cluster, tmp_path, "--into-nonempty", "--jobs", 1)
        assert (done.code, "leave disk space" in done.stderr) == (1, True)
        assert 0 < len(cluster.contents()) < len(archive.contents[1])
        available.clear()
        assert restore(archive, cluster, tmp_path, "--into-nonempty", "--resume").code == 0
        assert cluster.contents() == archive.contents[1]


def test_writes_count_before_pd_reports_them(tmp_path, available, monkeypatch):
    available[1] = lambda: 75 << 30
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        monkeypatch.setattr(pd, "wait", lambda seconds: available.update({1: lambda: 72 << 30}))
        space = Space(ClusterRequest(None, cluster.pd_address), StoreClient(pd), is_in_use=True)
        space.take(b"a", 3 << 30)
        with pytest.raises(ClusterError, match=r"72\.0 GiB available, and must keep 70\.0 GiB"):
            space.take(b"b", 3 << 30)


def test_a_nearly_full_store_may_not_have_reported_the_run_before(tmp_path, available, monkeypatch):
    available[1] = lambda: 56 << 30
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        monkeypatch.setattr(pd, "wait", lambda seconds: available.update({1: lambda: 53 << 30}))
        space = Space(ClusterRequest(None, cluster.pd_address), StoreClient(pd), is_in_use=True)
        space.check(1 << 30, lambda: 1 << 30, pytest.fail)
        with pytest.raises(ClusterError, match=r"53\.0 GiB available"):
            space.take(b"a", 1 << 30)


def test_little_data_fits_close_to_the_reserve(archive, tmp_path, available):
    available[1] = lambda: 51 << 30
    with Cluster(tmp_path, stores=1) as cluster:
        assert restore(archive, cluster, tmp_path, "--into-nonempty").code == 0


def test_a_store_that_is_scaled_in_is_no_room(archive, tmp_path, available, monkeypatch):
    def listed(state, store, plain=web._store):
        found = plain(state, store)
        found["store"]["state_name"] = "Offline" if store.id == 4 else "Up"
        return found

    monkeypatch.setattr(web, "_store", listed)
    with Cluster(tmp_path, stores=4) as cluster:
        done = restore(archive, cluster, tmp_path, "--dry-run", "--json")
    assert done.document["space"]["free"] == 3 * (950 << 30)


def test_sizes_are_binary():
    assert [*map(read_size, ("0B", "0KiB", "5GB", "1.5TiB"))] == [0, 0, 5 << 30, 3 << 39]
