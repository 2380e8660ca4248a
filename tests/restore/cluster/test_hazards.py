"""A restore avoids the requests that can harm a cluster, and refuses the harm that it cannot."""

import pytest

from bkctl.clients.ingest.importing import Importer
from bkctl.clients.ingest.splitting import split_and_scatter
from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.pd import PdClient, StoreInfo
from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.release import BACKUP_PANIC
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.errors import ClusterError
from bkctl.keys import ALL_KEYS
from bkctl.restore.cluster.checks.ingest_hazards import _has_data
from bkctl.restore.cluster.checks.preflight import Layout
from bkctl.restore.cluster.run import _ClusterRestore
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


LOG = {b"/tidb/br-stream/info/a": b"", b"/tidb/br-stream/ranges/a/a": b"z"}
RANGE = "--start-key", b"k".hex(), "--end-key", b"l".hex()


@pytest.mark.parametrize(
    ("version", "etcd", "use", "kind"),
    [
        ("8.5.3", {}, "option", "ingest-bug"),
        ("8.5.3", {}, "data", "ingest-bug"),
        ("8.5.3", {}, "", ""),
        ("8.5.2", {}, "option", ""),
        ("8.5.2", LOG, "data", "log-task"),
        ("8.5.2", LOG, "", ""),
    ],
)
def test_unsafe_ingestion_into_a_cluster_in_use_is_refused(tmp_path, version, etcd, use, kind):
    restore = saved(tmp_path, b"k")
    with Cluster(tmp_path, stores=1, version=version) as cluster:
        cluster.placement.etcd = etcd
        if use == "data":
            cluster.commit(b"other", 10, 11, b"1")
        command = *restore, cluster.pd_address, *RANGE, *["--into-nonempty"] * (use == "option")
        for options in (["--dry-run"], []) if kind else ():
            refused = bkctl(*command, *options)
            again = refused.stderr.partition("run: bkctl restore ")[2]
            assert (refused.code, f"--overrule {kind}" in again) == (2, True)
            assert b"k" not in cluster.contents()
        done = bkctl(*command, *["--overrule", kind] * bool(kind))
        assert (done.code, cluster.contents()[b"k"]) == (8 if kind else 0, b"1"), done.stderr


def test_a_log_task_that_begins_during_the_ingestion_needs_attention(tmp_path, monkeypatch):
    restore, etcd, load = saved(tmp_path, b"k"), {}, _ClusterRestore._load
    monkeypatch.setattr(_ClusterRestore, "_load", lambda *e: etcd.update(LOG) or load(*e))
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.placement.etcd = etcd
        done = bkctl(*restore, cluster.pd_address)
    assert (done.code, "because they are ingested" in done.stderr) == (8, True), done.stderr


def test_the_advised_as_new_writes_the_keys(tmp_path):
    restore = saved(tmp_path, b"k")
    with Cluster(tmp_path, stores=1, version="8.5.3") as cluster:
        cluster.commit(b"other", 10, 11, b"1")
        assert "with --as-new" in bkctl(*restore, cluster.pd_address, *RANGE).stderr
        assert bkctl(*restore, cluster.pd_address, *RANGE, "--as-new").code == 0
        assert cluster.contents() == {b"k": b"1", b"other": b"1"}


@pytest.mark.parametrize("other", [b"", b"r\0\0\2raw", b"x\0\0\2txn"])
def test_an_api_v2_cluster_is_in_use_only_if_it_has_data(tmp_path, other):
    with Cluster(tmp_path, stores=1, api_version=2) as cluster, PdClient(cluster.pd_address) as pd:
        stores = StoreClient(pd, 2)
        if other.startswith(b"r"):
            write_raw(stores, "", [RawChange(other, b"1")])
        elif other:
            Transaction(stores, pd.tso(), [(other, b"1")], 1).run()
        assert _has_data(stores, Layout(2, False, "write"), ALL_KEYS) == bool(other)


def test_rawkv_is_not_ingested_past_a_changefeed_of_tikv_cdc(tmp_path):
    restore = saved(tmp_path, b"k", is_raw=True)
    with Cluster(tmp_path, stores=1, is_raw=True) as cluster:
        cluster.placement.etcd = {b"/tikv/cdc/changefeed/info/far": b'{"state":"normal"}'}
        done = bkctl(*restore, cluster.pd_address, "--into-nonempty")
    assert (done.code, "TiKV-CDC changefeed 'far'" in done.stderr) == (2, True), done.stderr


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
    assert "can crash PD 6.5.0" in str(warnings[0])


@pytest.mark.parametrize(
    ("version", "found"), [("v6.5.8-x", "6.5.8"), ("6.5.10", ""), ("7.5.1", "7.5.1"), ("", "")]
)
def test_one_store_with_a_known_bug_is_enough(version, found):
    stores = [StoreInfo(1, "", "", "", each, True, False) for each in ("8.5.1", version)]
    assert BACKUP_PANIC.version_among(stores) == found
