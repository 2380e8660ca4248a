"""Backups and restores work while a manual compaction holds the stores' only debug thread."""

import pytest

from bkctl.clients.connections import routes
from bkctl.clients.flush import flush_store
from bkctl.clients.ingest.importing import Importer
from bkctl.clients.pd import PdClient
from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError
from bkctl.store.datadir.owner import Owner
from tests.support.closed_ports import closed_port
from tests.support.console import process
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.read_back import pairs_in
from tests.support.fake_cluster.records import encode_key
from tests.support.source.running_stores import PAIRS, back_up, notes_of, put
from tests.support.ssh_hosts import SshHosts
from tests.support.subprocess_runs import beside


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, bounds=[b"g", b"p", b"w"], has_raft=True) as cluster:
        for key, value in PAIRS.items():
            put(cluster, key, value)
        yield cluster
    routes.use_alternatives(())


@pytest.fixture
def refused():
    with closed_port("refused") as address:
        yield address


@pytest.mark.thorough
def test_a_backup_is_confirmed_and_restored(cluster, tmp_path):
    with cluster.compaction() as queues:
        done = back_up(cluster, "--warnings-only")
    assert (done.returncode, done.stderr) == (0, "")
    assert cluster.state.checksum_requests
    assert all(len(each) == len(set(each)) <= 2 for each in queues.values()), queues
    with Cluster(tmp_path / "new", has_raft=True) as new, new.compaction() as queues:
        how = "--storage", tmp_path / "r", "--pd", new.pd_address, "--jobs", 1
        done = process("restore", "latest", "--verify", *how)
        assert done.returncode == 0, done.stderr
        assert new.contents() == PAIRS
    assert all(len(each) <= 1 for each in queues.values()), queues


@pytest.mark.thorough
def test_the_hosts_read_their_raft_logs_if_no_quorum_answers(cluster, tmp_path):
    cluster.state.cut_off = {1}
    put(cluster, b"q", b"2")
    with SshHosts(tmp_path / "home") as hosts, cluster.compaction(2, 3):
        hosts.add([*map(cluster.store_path, cluster.state.stores)])
        how = "--topology", hosts.cluster_dir / "meta.yaml", "--ssh-accept-new", "--warnings-only"
        done = back_up(cluster, *how, "--ssh-known-hosts", tmp_path / "known_hosts", stores=())
    assert (done.returncode, done.stderr) == (0, "")
    assert pairs_in(tmp_path / "r") == PAIRS | {b"q": b"2"}


@pytest.mark.thorough
def test_a_compaction_may_start_between_the_parts_of_a_backup(cluster, tmp_path):
    cluster.commit(b"r", 10, 11, b"old")
    how = "--part", "--name", "n", "--end-ts", cluster.now() - (600_000 << 18)
    back_up(cluster, *how, stores=[1])
    with cluster.compaction():
        for store_id in (2, 3):
            back_up(cluster, *how, stores=[store_id])
        notes_of(beside("seal", "n", "--storage", tmp_path / "r", "--json"))
    assert pairs_in(tmp_path / "r") == {b"r": b"old"}


@pytest.mark.thorough
def test_the_other_voters_prove_a_compacting_store(cluster, tmp_path):
    with cluster.compaction(2):
        assert "no Raft log was read on store 2," in notes_of(back_up(cluster, stores=[2]))
    assert pairs_in(tmp_path / "r") == PAIRS


@pytest.mark.thorough
@pytest.mark.parametrize("compacting", [(2,), (1, 2, 3)])
def test_a_lagging_store_gives_no_backup(cluster, tmp_path, compacting):
    cluster.state.cut_off = {2}
    put(cluster, b"q", b"2")
    with cluster.compaction(*compacting):
        done = back_up(cluster, stores=[2])
    assert done.returncode == 3, done.stderr
    assert not list(tmp_path.rglob("backupmeta"))


def test_nothing_is_ingested_until_every_store_has_the_region(cluster):
    cluster.state.cut_off = {3}
    cluster.state.split(cluster.regions[0], encode_key(b"c"))
    with (
        cluster.compaction(),
        PdClient(cluster.pd_address) as pd,
        pytest.raises(RegionRefusedError, match=r"store 3 .*does not have the Region yet"),
    ):
        Importer(StoreClient(pd), 0).put(pd.region_of(b""), [], pd.deadline())


def test_no_flush_is_queued(cluster):
    with (
        cluster.compaction() as queues,
        PdClient(cluster.pd_address) as pd,
        pytest.raises(ClusterError, match="manual compaction"),
    ):
        flush_store(pd, pd.stores()[0], Owner(1, "kv1", 20, True, True), lambda: False)
    assert queues[1] == ["GetMetrics"]


def test_the_alternative_address_is_checked_once_and_used(cluster, refused):
    store = cluster.state.stores[1]
    own, store.address = store.address, refused
    routes.use_alternatives(((refused, own),))
    with cluster.compaction() as queues:
        for _ in range(3):
            with PdClient(cluster.pd_address) as pd:
                assert pd.channel_to(pd.stores()[0]) is pd.channels.to(refused, own)
    assert queues[1] == ["GetStoreInfo"]


def test_another_store_is_not_used(cluster, refused):
    wrong = cluster.state.stores[1].address = cluster.state.stores[2].address
    routes.use_alternatives(((wrong, refused),))
    with (
        cluster.compaction(),
        PdClient(cluster.pd_address) as pd,
        pytest.raises(ClusterError, match="store 2 answers there"),
    ):
        pd.channel_to(pd.stores()[0])


def test_a_store_of_another_cluster_with_the_same_id_is_not_used(cluster, tmp_path):
    store = cluster.state.stores[1]
    with (
        Cluster(tmp_path / "other", stores=5, replicas=1, has_raft=True) as other,
        other.compaction() as queues,
        cluster.compaction(),
        PdClient(cluster.pd_address) as pd,
    ):
        own, store.address = store.address, other.state.stores[1].address
        routes.use_alternatives(((store.address, own),))
        for _ in range(2):
            assert pd.channel_to(pd.stores()[0]) is pd.channels.to(store.address, own)
    assert queues[1] == ["GetStoreInfo"]
