"""A restore first names the statements with which TiDB can still bring the tables back."""

import json
import re
import time
from contextlib import contextmanager
from datetime import UTC, datetime

import pytest

from bkctl.tidb.schema.drop_jobs import jobs_newest_first
from bkctl.tidb.tablecodec import string_key
from examples.tikv_store import TikvStore
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.fake_cluster.sql import SqlProblem, SqlServer
from tests.support.take_backup import backup
from tests.tidb.living import LivingTidb
from tests.tidb.made import MadeTidb, meta_key, partitioned

pytestmark = pytest.mark.usefixtures("at_once", "one_process")

DROP_DATABASE, DROP, TRUNCATE = 2, 4, 11
STATEMENT = "FLASHBACK TABLE `shop`.`orders`"


def gc_time(seconds_ago):
    return datetime.fromtimestamp(time.time() - seconds_ago, UTC).strftime("%Y%m%d-%H:%M:%S %z")


class Shop:
    """A cluster in which shop.orders was backed up five minutes ago."""

    def __init__(self, folder, cluster_id=CLUSTER_ID):
        self.folder, self.store = folder, TikvStore(folder / "store-1", cluster_id=cluster_id)
        self.tidb = MadeTidb(self.store, int((time.time() - 300) * 1000) << 18)
        self.tidb.create_database("shop")
        parts = partitioned([self.tidb.new_id(), self.tidb.new_id()])
        self.orders = self.tidb.create_table("shop", "orders", partition=parts)
        self.tidb.insert(parts["definitions"][0]["id"], 1, b"row")
        self.end_ts = self.tidb.mark()
        self.gc = {"tikv_gc_safe_point": gc_time(600), "tikv_gc_life_time": "2h5m58s"}

    def remove(self, kind=DROP, state=6):
        """Drop or truncate the current shop.orders, or drop shop, and return the job's ID."""
        tidb = self.tidb
        table = tidb.now.tables["shop", "orders"]
        job = {"id": tidb.new_id(), "type": kind, "state": state, "start_ts": tidb.mark()}
        job |= {"schema_id": tidb.now.databases["shop"]["id"], "table_id": table["id"]}
        if kind == DROP_DATABASE:
            tidb.drop_database("shop")
        elif state == 6:
            tidb.drop_table("shop", "orders")
            after = tidb.create_table("shop", "orders") if kind == TRUNCATE else table
            job["binlog"] = {"TableInfo": after}
        job |= {"schema_name": "shop", "table_name": "orders", "query": "DROP TABLE orders"}
        self.job = job
        tidb.put(meta_key(b"DDLJobHistory", job["id"].to_bytes(8)), json.dumps(job).encode())
        return job["id"]

    @contextmanager
    def running(self):
        self.store.close()
        backup(self.folder / "store-1", self.folder / "repo", end_ts=self.end_ts)
        with Cluster(self.folder, stores=1) as cluster:
            living = LivingTidb(cluster, [self.orders])

            def answer(statement):
                if "tikv_gc_" not in statement:
                    return living.answer(statement)
                if self.gc is None:
                    raise SqlProblem(1142, "SELECT command denied")
                return list(self.gc.items())

            with SqlServer(answer) as sql:
                yield cluster, sql

    def restore(self, *options):
        with self.running() as (cluster, sql):
            target = "--pd", cluster.pd_address, "--tidb", sql.address, "--filter", "shop.orders"
            done = bkctl("restore", "--storage", self.folder / "repo", *target, *options)
        assert done.code == 0, done.stderr
        return done.stderr


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path)


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_a_dropped_table_gets_statements_for_before_and_after_the_restore(shop, options):
    shop.remove()
    told = shop.restore(*options)
    assert "GC may remove them in 2h00m." in told
    assert f"only after it has worked. To get the rows back, run: {STATEMENT};" in told
    assert f"drop nothing, and run: {STATEMENT} TO `orders_flashback`;" in told


def test_a_dropped_database_comes_back_as_a_whole(shop):
    shop.remove(DROP_DATABASE)
    told = shop.restore("--dry-run")
    assert "run: FLASHBACK DATABASE `shop`;" in told
    assert "run: FLASHBACK DATABASE `shop` TO `shop_flashback`;" in told


def test_the_statement_comes_once_with_a_log(shop, tmp_path):
    shop.remove()
    log = LogWriter(tmp_path / "log", shop.end_ts - (600_000 << 18), CLUSTER_ID).without_filter()
    log.finish(shop.end_ts + 5)
    assert shop.restore("--log", tmp_path / "log").count("TiDB still has") == 1


def test_before_drop_names_the_statement_too(shop, tmp_path):
    shop.remove()
    log = LogWriter(tmp_path / "log", shop.end_ts - (600_000 << 18), CLUSTER_ID).without_filter()
    job, ts = shop.job, shop.job["start_ts"]
    key = b"DB:%d" % job["schema_id"], b"Table:%d" % job["table_id"]
    log.meta(*key, shop.orders | {"state": 2}, ts + 10)
    log.meta(*key, None, ts + 20)
    finished = {"real_start_ts": ts + 5, "binlog": job["binlog"] | {"FinishedTS": ts + 25}}
    log.job(job["id"], job | finished, ts + 30)
    log.finish(ts + 100)
    assert f"run: {STATEMENT};" in shop.restore("--before-drop", "--log", tmp_path / "log")


def test_a_truncated_table_gets_a_free_name(shop):
    shop.remove(TRUNCATE)
    shop.tidb.create_table("shop", "Orders_Flashback")
    shop.gc["tikv_gc_enable"] = "false"
    told = shop.restore("--dry-run", "--rename", "shop.orders=shop.old")
    assert "GC is off" in told
    assert f"rows back, run: {STATEMENT} TO `orders_flashback2`;" in told


@pytest.mark.parametrize("options", [(), ("--rename", "shop.orders=shop.old")])
def test_a_later_drop_of_the_name_needs_the_job(shop, options):
    job = shop.remove(TRUNCATE)
    shop.remove()
    told = shop.restore("--dry-run", *options)
    assert told.count("run: ") == told.count(f"run: RECOVER TABLE BY JOB {job};") == 1
    assert ("drop nothing" in told) == (not options)


@pytest.mark.parametrize(("kind", "state"), [(DROP, 5), (TRUNCATE, 6)])
def test_no_statement_moves_a_live_table_aside(shop, kind, state):
    shop.remove(TRUNCATE)
    shop.remove(kind, state)
    assert "TiDB still has" not in shop.restore("--dry-run", "--rename", "shop.orders=shop.old")


@pytest.mark.parametrize("partition", [None, "p0", "p1"])
def test_a_partition_that_was_dropped_earlier_is_not_promised(shop, partition):
    left = shop.orders["partition"] | {"definitions": shop.orders["partition"]["definitions"][1:]}
    shop.tidb.write_table("shop", shop.orders | {"partition": left})
    shop.remove()
    options = ("--partition", partition) if partition else ()
    told = shop.restore("--dry-run", "--rename", "shop.orders=shop.old", *options)
    assert (STATEMENT in told, "shop.orders/P0" in told) == (partition != "p0", not partition)


@pytest.mark.parametrize(("ago", "text"), [(0, "in 9m"), (700, "in (4m|5m00s)")])
def test_gc_passes_no_earlier_than_its_next_run(shop, ago, text):
    shop.remove()
    shop.gc |= {"tikv_gc_life_time": "10m0s", "tikv_gc_run_interval": "9m55s"}
    shop.gc["tikv_gc_last_run_time"] = gc_time(ago + 5).replace(" ", ".123 ")
    assert re.search(f"GC may remove them {text}", shop.restore("--dry-run"))


def test_nothing_is_said_after_gc(shop):
    shop.remove()
    shop.gc["tikv_gc_safe_point"] = gc_time(200)
    assert "TiDB still has" not in shop.restore("--dry-run")


def test_nothing_is_said_of_another_cluster(tmp_path):
    shop = Shop(tmp_path, CLUSTER_ID + 1)
    shop.remove()
    assert "TiDB still has" not in shop.restore("--dry-run")


def test_nothing_is_said_of_another_table_of_that_name(shop):
    shop.tidb.drop_table("shop", "orders")
    shop.tidb.create_table("shop", "orders")
    shop.remove()
    assert "TiDB still has" not in shop.restore("--dry-run")


@pytest.mark.parametrize("fault", ["denied", "corrupt"])
def test_a_failed_search_does_not_stop_the_restore(shop, fault):
    job = shop.remove()
    if fault == "denied":
        shop.gc = None
    else:
        shop.tidb.put(meta_key(b"DDLJobHistory", job.to_bytes(8)), b"{")
    assert "cannot find out whether TiDB still has" in shop.restore()


@pytest.mark.parametrize("gap", [0, 100_000_000])
def test_the_newest_of_a_million_jobs_are_read_without_the_others(gap):
    read = []

    def records(start, end):
        if start == string_key(b"NextGlobalID"):
            yield start, b"%d" % (1_000_000 + gap)
            return
        first, last = (int.from_bytes(each[-18:-10]) for each in (start, end))
        for number in range(first, min(last, 1_000_001)):
            read.append(number)
            yield b"", b'{"id": %d, "type": 3}' % number

    jobs = jobs_newest_first(records, 1)
    assert [next(jobs).id for _ in range(1000)] == list(range(1_000_000, 999_000, -1))
    assert len(read) < (10_000 if gap else 1300)
