"""PD and TiKV are reached at an address that works, and a store behind a firewall is named."""

import pytest
import yaml

from bkctl.clients import pd as pd_module
from bkctl.clients.api_version import api_version_of
from bkctl.clients.connections import routes
from bkctl.clients.etcd.keys import is_importing
from bkctl.clients.health import blocked_stores
from bkctl.clients.health.blocked_stores import check_stores
from bkctl.clients.pd import PdClient
from bkctl.clients.pd_http.safe_point import fetch_gc_safe_point
from bkctl.clients.settled_tso import take_settled_tso
from bkctl.codec.tso import IN_FLIGHT
from bkctl.errors import ClusterError, UsageError
from bkctl.security import make_tls
from tests.support.closed_ports import closed_port
from tests.support.console import process
from tests.support.fake_cluster import debugging, web
from tests.support.fake_cluster.certificates import make_certificates
from tests.support.fake_cluster.cluster import Cluster
from tests.support.source.running_stores import write_raft_logs
from tests.support.ssh_hosts import SshHosts


@pytest.fixture(autouse=True)
def _own_findings(monkeypatch):
    monkeypatch.setattr(blocked_stores, "_blocked", {})
    yield
    routes.use_alternatives(())


@pytest.fixture(params=["refused", "dropped"])
def closed(request, monkeypatch):
    monkeypatch.setattr(routes, "CONNECT_SECONDS", 0.5)
    with closed_port(request.param) as address:
        yield address


@pytest.fixture
def refused():
    with closed_port("refused") as address:
        yield address


@pytest.mark.parametrize("given", [(0,), (1,), (1, 0)])
def test_pd_is_used_at_the_specified_addresses(tmp_path, closed, refused, monkeypatch, given):
    monkeypatch.setattr(pd_module, "_PROBE_SECONDS", 1.0)
    with Cluster(tmp_path, pds=2) as cluster:
        placement = cluster.placement
        endpoints = ",".join(placement.members[each] for each in given)
        placement.members[:] = closed, refused.replace("127.0.0.1", "localhost")
        with PdClient(endpoints) as pd:
            for placement.leader in (0, 1):
                placement.forwarded = 0
                before, ts = cluster.now(), pd.tso()
                assert before < ts
                assert placement.forwarded == (placement.leader not in given)
                pd.hold_gc(f"test-{placement.leader}", ts, 60)
                assert f"test-{placement.leader}" in placement.service_safe_points
                assert not is_importing(pd)


def test_another_cluster_at_the_advertised_address_is_not_used(tmp_path, monkeypatch):
    with Cluster(tmp_path / "own") as own:
        with monkeypatch.context() as patch:
            patch.setattr("tests.support.fake_cluster.placement.CLUSTER_ID", 1)
            other = Cluster(tmp_path / "other").__enter__()
        try:
            other.placement.etcd[b"/tidb/brie/import/1"] = b""
            reachable, own.placement.members[0] = own.pd_address, other.pd_address
            with PdClient(reachable) as pd:
                assert not is_importing(pd)
        finally:
            other.__exit__(None, None, None)


def test_an_alternative_address_must_have_the_advertised_name(tmp_path, closed):
    files = make_certificates(tmp_path / "tls")
    tls = make_tls(files.ca, files.cert, files.key)
    with (
        Cluster(tmp_path, stores=1, tls=files, has_raft=True) as cluster,
        closed_port("refused") as port,
    ):
        store = cluster.state.stores[1]
        # The certificate names only 127.0.0.1.
        by_name = [e.replace("127.0.0.1", "localhost") for e in (cluster.pd_address, store.address)]
        unnamed = port.replace("127.0.0.1", "localhost")
        routes.use_alternatives(
            ((closed, by_name[0]), (port, by_name[1]), (unnamed, cluster.pd_address))
        )
        cluster.placement.members[0], store.address = closed, port
        assert fetch_gc_safe_point(closed, tls) == 0
        assert take_settled_tso(closed, tls, pytest.fail)
        for ask in (fetch_gc_safe_point, PdClient):
            with pytest.raises(UsageError, match="not valid for 'localhost'"):
                ask(unnamed, tls)


@pytest.mark.parametrize("other", ["store", "cluster"])
def test_another_store_at_the_alternative_address_is_not_used(
    tmp_path, refused, monkeypatch, other
):
    with Cluster(tmp_path, stores=2, has_raft=True) as cluster, PdClient(cluster.pd_address) as pd:
        stores = cluster.state.stores
        routes.use_alternatives(((refused, stores[2 if other == "store" else 1].address),))
        stores[1].address = refused
        if other == "cluster":
            monkeypatch.setattr(debugging, "CLUSTER_ID", 1)
        assert pd.channel_to(pd.stores()[0]) is pd.channels.to(refused, refused)
        warnings = []
        check_stores(pd, warnings.append)
        assert f"{refused} (Connection refused) or 127.0.0.1:" in warnings[0]
        assert "answers there" in warnings[0]


def test_another_store_at_the_advertised_address_is_not_used(tmp_path, refused):
    with Cluster(tmp_path, stores=2, has_raft=True) as cluster, PdClient(cluster.pd_address) as pd:
        own, wrong = (each.address for each in cluster.state.stores.values())
        cluster.state.stores[1].address = wrong
        routes.use_alternatives(((wrong, own),))
        assert pd.channel_to(pd.stores()[0]) is pd.channels.to(wrong, own)
        routes.use_alternatives(((wrong, refused),))
        with pytest.raises(ClusterError, match=r"store 2 of cluster \d+ answers there"):
            pd.channel_to(pd.stores()[0])


def test_a_cluster_with_only_blocked_stores_is_refused(tmp_path, closed, monkeypatch):
    monkeypatch.setattr(pd_module, "_PROBE_SECONDS", 0.2)
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        cluster.state.stores[1].address = closed
        with pytest.raises(ClusterError, match=f"cannot connect to store 1 at {closed} "):
            check_stores(pd, pytest.fail)


def test_a_blocked_store_is_named_once_and_not_retried(tmp_path, refused, monkeypatch):
    with Cluster(tmp_path, stores=2) as cluster:
        monkeypatch.setattr(PdClient, "wait", lambda pd, seconds: cluster.advance(15))
        cluster.state.stores[cluster.regions[0].leader.store_id].address = refused
        warnings = []
        settled = take_settled_tso(cluster.pd_address, None, warnings.append)
        assert cluster.now() >= settled.ts + IN_FLIGHT
        (warning,) = warnings
        assert f"at {refused} (Connection refused), although PD receives" in warning
        assert "neither resolve locks nor confirm" in warning
        with PdClient(cluster.pd_address) as pd:
            check_stores(pd, pytest.fail)
            with pytest.raises(ClusterError, match="although PD receives its heartbeats"):
                api_version_of(pd)


def test_a_store_that_has_answered_is_no_longer_blocked(tmp_path):
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        (store,) = pd.stores()
        blocked_stores.adopt_blocked((((store.id, store.address), "Connection refused"),))
        api_version_of(pd)
        assert not blocked_stores.is_blocked(store)


@pytest.mark.parametrize("state", ["just stopped", "starting"])
def test_a_store_that_stops_or_starts_is_not_blocked(tmp_path, monkeypatch, state):
    listed, is_starting = web._store, state == "starting"

    def with_times(*arguments):
        entry = listed(*arguments)
        beat = next(beats) if is_starting else 100
        entry["store"] |= {"start_timestamp": 99 * is_starting, "last_heartbeat": beat * 10**9}
        return entry

    beats = iter(range(100, 110))
    monkeypatch.setattr(web, "_store", with_times)
    monkeypatch.setattr(blocked_stores, "_HEARTBEAT_SECONDS", 0)
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        cluster.stop_store(1)
        assert blocked_stores.find_blocked(pd, pd.stores()) == []


@pytest.mark.thorough
def test_a_backup_and_a_restore_use_the_manage_host(tmp_path):
    def run(command, cluster, *words):
        """Run a command on a cluster that advertises a host on which nothing listens."""
        store, pd = cluster.state.stores[1], cluster.pd_address
        meta = hosts.cluster_dir / "meta.yaml"
        topology = yaml.safe_load(meta.read_text())
        host = {"host": "127.0.0.2", "manage_host": "127.0.0.1"}
        topology["topology"]["pd_servers"] = [host | {"client_port": pd.rpartition(":")[2]}]
        topology["topology"]["tikv_servers"][0] |= host | {"port": store.address.rpartition(":")[2]}
        meta.write_text(yaml.safe_dump(topology))
        cluster.placement.members[0] = pd.replace("127.0.0.1", "127.0.0.2")
        store.address = store.address.replace("127.0.0.1", "127.0.0.2")
        common = "--storage", tmp_path / "backups", "--jobs", 1, "--warnings-only"
        done = process(
            command,
            *words,
            *common,
            "--topology",
            meta,
            "--ssh-accept-new",
            "--ssh-known-hosts",
            tmp_path / "known_hosts",
        )
        assert done.returncode == 0, done.stderr
        return done.stderr

    with (
        Cluster(tmp_path / "old", stores=1, has_raft=True) as old,
        Cluster(tmp_path / "new", stores=1, has_raft=True) as new,
        SshHosts(tmp_path) as hosts,
    ):
        old.commit(b"key", old.now(), old.now(), b"value")
        write_raft_logs(old)
        hosts.add([old.store_path(1)])
        assert run("backup", old, "--priority", "normal") == ""
        hosts.hide(tmp_path / "backups")  # So local workers restore, which need the addresses too.
        assert "the data passes through this machine" in run("restore", new, "latest")
        assert new.contents()[b"key"] == b"value"


@pytest.mark.thorough
def test_a_restore_does_not_retry_uploads_to_a_blocked_store(tmp_path, refused):
    common = "--storage", tmp_path / "backups", "--jobs", 1
    with Cluster(tmp_path / "old", stores=1, has_raft=True) as old:
        old.commit(b"key", old.now(), old.now(), b"value")
        write_raft_logs(old)
        words = "--db", old.store_path(1), "--pd", old.pd_address, "--priority", "normal"
        assert process("backup", *words, *common).returncode == 0
    with Cluster(tmp_path / "new") as new:
        follower = next(e for e in new.regions[0].peers if e != new.regions[0].leader).store_id
        new.state.stores[follower].address = refused
        done = process("restore", "latest", "--pd", new.pd_address, *common)
    assert done.returncode == 1
    assert done.stderr.count(f"cannot connect to store {follower} at {refused} (") == 2, done.stderr


def test_a_follower_that_does_not_scatter_is_not_asked_again(tmp_path):
    with Cluster(tmp_path, stores=2, pds=2) as cluster, closed_port("refused") as closed:
        follower, cluster.placement.members[0] = cluster.placement.members[1], closed
        with PdClient(follower) as pd, pytest.raises(ClusterError, match="only PD's leader"):
            pd.scatter([pd.region_of(b"").id], "group")
