"""`restore --as-new` neither bypasses nor stops a changefeed."""

import json
import shutil

import pytest

from bkctl.clients.pd import PdClient
from bkctl.restore.reset import run as as_new
from bkctl.tidb.tablecodec import TablePart
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.restore.as_new import put_back, write
from tests.support.restore.subscribers import LOG, feed
from tests.support.take_backup import backup
from tests.tidb.made import index, meta_key, number, row_key
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")


def entry(table, value):
    return TablePart(table["id"], 1).prefix + b"%d" % value


@pytest.fixture(scope="module")
def night(tmp_path_factory):
    folder = tmp_path_factory.mktemp("night")
    store, tidb = opened(folder / "store-1")
    with store:
        table = tidb.create_table(
            "test",
            "orders",
            cache_table_status=0,
            index_info=[index(1, "iv") | {"is_unique": True}],
        )
        for handle in range(6):
            tidb.insert(table["id"], handle, b"row")
            tidb.put(entry(table, handle), number(handle))
        end_ts = tidb.mark()
    with inline():
        backup(folder / "store-1", folder / "r", end_ts=end_ts)
    return folder, table


class Site:
    """A cluster that has lost more keys than one transaction takes."""

    def __init__(self, cluster, table):
        self.cluster, self.table, self.ingestions = cluster, table, 0
        self.before = cluster.contents()
        write(cluster, {row_key(table["id"], number(handle)): None for handle in range(3)})
        write(cluster, {entry(table, handle): None for handle in range(3)})

    def move_unique_value(self):
        write(self.cluster, {entry(self.table, 1): number(9)})

    def alter(self, **fields):
        key = meta_key(b"DB:2", b"Table:%d" % self.table["id"])
        write(self.cluster, {key: json.dumps(self.table | fields).encode()})


@pytest.fixture
def site(night, tmp_path, monkeypatch):
    load = as_new._ResetRun._load

    def count(*given):
        site.ingestions += 1
        return load(*given)

    monkeypatch.setattr(as_new, "MOST_KEYS", 2)
    monkeypatch.setattr(as_new._ResetRun, "_load", count)
    shutil.copytree(night[0], tmp_path, dirs_exist_ok=True)
    with Cluster(tmp_path, stores=1) as cluster:
        yield (site := Site(cluster, night[1]))


@pytest.mark.parametrize(
    ("etcd", "is_moved", "ingestions"),
    [(feed(), False, 0), (LOG, True, 0), (feed("other.*"), True, 1)],
)
def test_transactions_are_used_if_needed_and_safe(site, etcd, is_moved, ingestions):
    site.cluster.placement.etcd = etcd
    if is_moved:
        site.move_unique_value()
    done = put_back(site.cluster)
    assert (done.code, site.ingestions) == (0, ingestions), done.stderr
    assert "warning" not in done.stderr
    assert site.cluster.contents() == site.before


def test_a_changefeed_that_begins_during_the_ingestion_needs_attention(site, monkeypatch):
    etcd, load = {}, as_new._ResetRun._load
    site.cluster.placement.etcd = etcd
    monkeypatch.setattr(as_new._ResetRun, "_load", lambda *e: etcd.update(feed()) or load(*e))
    done = put_back(site.cluster)
    assert (done.code, "because they are ingested" in done.stderr) == (8, True), done.stderr


def test_a_moved_unique_value_under_a_changefeed_is_refused(site):
    site.cluster.placement.etcd = feed() | LOG
    site.move_unique_value()
    damaged, both = site.cluster.contents(), "--overrule log-task --overrule changefeed"
    for options in (("--dry-run",), ()):
        refused = put_back(site.cluster, *options)
        assert (refused.code, both in refused.stderr) == (2, True), refused.stderr
    assert put_back(site.cluster, "--overrule", "changefeed").code == 2
    assert site.cluster.contents() == damaged
    done = put_back(site.cluster, *both.split())
    assert (done.code, site.ingestions) == (8, 1), done.stderr
    assert "restore the same data into its downstream" in done.stderr
    assert site.cluster.contents() == site.before


def test_another_table_with_the_same_id_in_another_cluster_is_refused(site, monkeypatch):
    site.alter(name={"O": "payments", "L": "payments"})
    assert put_back(site.cluster, "--dry-run").code == 0
    monkeypatch.setattr(PdClient, "cluster_id", 77)
    refused = put_back(site.cluster)
    assert (refused.code, "belongs to test.payments" in refused.stderr) == (2, True)
