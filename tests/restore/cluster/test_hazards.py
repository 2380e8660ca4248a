"""A restore avoids the requests that can harm a cluster, and warns of the harm that it cannot."""

import pytest

from bkctl.clients.importing import Importer
from bkctl.clients.locks import LockResolver
from bkctl.clients.pd import PdClient, StoreInfo
from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.release import BACKUP_PANIC
from bkctl.clients.splitting import split_and_scatter
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.errors import ClusterError
from bkctl.tidb.tablecodec import string_key
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.read_back import backup_of
from tests.support.fake_cluster.records import encode_key

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


def saved(tmp_path, key, *, is_raw=False):
    with Cluster(tmp_path / "source", stores=1, is_raw=is_raw) as source:
        if is_raw:
            source.put_raw(key, b"1")
        else:
            source.commit(key, 10, 11, b"1")
        assert backup_of(source, "b", *["--raw"] * is_raw).returncode == 0
    return "restore", "--storage", tmp_path / "source" / "r", "--pd"


def test_nothing_is_ingested_until_every_store_has_the_region(tmp_path):
    with Cluster(tmp_path, has_raft=True) as cluster, PdClient(cluster.pd_address) as pd:
        cluster.state.cut_off = {3}
        cluster.state.split(cluster.regions[0], encode_key(b"m"))
        with pytest.raises(RegionRefusedError, match=r"store 3 .*does not have the Region yet"):
            Importer(StoreClient(pd), 0).put(pd.region_of(b""), [], pd.deadline())


@pytest.mark.parametrize(
    ("key", "options", "warnings"),
    [
        (b"jfs\xfdCnextChunk", [], 1),
        (b"myjfs\xfdCnextChunk", ["--as-new"], 1),
        (b"test\xfdCnextChunk", ["--dry-run"], 1),
        (string_key(b"NextGlobalID"), [], 0),
    ],
)
def test_data_of_another_application_gets_a_warning(tmp_path, key, options, warnings):
    restore = saved(tmp_path, key)
    with Cluster(tmp_path, stores=1, has_raft=True) as cluster:
        done = bkctl(*restore, cluster.pd_address, *options)
    assert (done.code, done.stderr.count("is not TiDB's")) == (0, warnings), done.stderr


@pytest.mark.parametrize(
    ("version", "is_in_use", "warns"),
    [("8.5.3", True, True), ("8.5.3", False, False), ("8.5.2", True, False)],
)
def test_ingestion_beside_writes_gets_a_warning_where_it_is_unsafe(
    tmp_path, version, is_in_use, warns
):
    restore = saved(tmp_path, b"k")
    with Cluster(tmp_path, stores=1, version=version) as cluster:
        done = bkctl(*restore, cluster.pd_address, *["--into-nonempty"] * is_in_use)
    assert (done.code, "tikv#19891" in done.stderr) == (0, warns), done.stderr


def test_rawkv_is_not_restored_into_the_cluster_of_a_tidb(tmp_path):
    restore = saved(tmp_path, b"k", is_raw=True)
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.commit(string_key(b"BootstrapKey"), 10, 11, b"200")
        done = bkctl(*restore, cluster.pd_address)
    assert (done.code, "a cluster that TiDB uses" in done.stderr) == (2, True), done.stderr


def test_a_shared_lock_is_waited_for():
    lock = kvrpcpb_pb2.LockInfo(key=b"k", lock_type=kvrpcpb_pb2.SharedLock)
    assert LockResolver(StoreClient(None)).end(lock).key == b"k"


def test_a_reversed_range_is_never_sent():
    request = kvrpcpb_pb2.ScanLockRequest(start_key=b"b", end_key=b"a")
    with pytest.raises(ClusterError, match="ends before its start"):
        StoreClient(None).scan(pytest.fail, request)


def test_the_first_pd_of_6_5_is_not_asked_to_scatter(tmp_path):
    warnings = []
    with (
        Cluster(tmp_path, stores=4, version="6.5.0") as cluster,
        PdClient(cluster.pd_address) as pd,
    ):
        split_and_scatter(StoreClient(pd), [b"g", b"p"], warnings.append)
    assert "can crash PD 6.5.0" in warnings[0]


@pytest.mark.parametrize(
    ("version", "found"), [("v6.5.8-x", "6.5.8"), ("6.5.10", ""), ("7.5.1", "7.5.1"), ("", "")]
)
def test_one_store_with_a_known_bug_is_enough(version, found):
    stores = [StoreInfo(1, "", "", "", each, True, False) for each in ("8.5.1", version)]
    assert BACKUP_PANIC.version_among(stores) == found
