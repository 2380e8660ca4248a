"""If a name is in use, the first advised command keeps the live rows, and plans to add the old."""

import json
import re
import shlex
from contextlib import contextmanager
from pathlib import Path

import pytest

from bkctl.tidb.rewrite.rename_rules import Renames, renaming
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.fake_cluster.sql import SqlProblem, SqlServer
from tests.support.take_backup import backup
from tests.tidb.living import LivingTidb
from tests.tidb.made import MadeTidb, column, meta_key, name_of, partitioned
from tests.tidb.stores import START_TS

pytestmark = pytest.mark.usefixtures("at_once", "one_process")

DROP, TRUNCATE, DROP_PARTITION = 4, 11, 20
COLUMNS = [column(1, "id", 515, 8), column(2, "v")]


class Shop:
    """A cluster whose `tables` are backed up. `counts` answer the counting queries in turn."""

    def __init__(self, folder, *tables):
        self.folder, self.store = folder, TikvStore(folder / "store-1", cluster_id=CLUSTER_ID)
        self.tidb, self.models, self.counts = MadeTidb(self.store, START_TS), {}, []
        self.tidb.create_database("shop")
        for name in tables:
            self.models[name] = self.create(name)
            self.tidb.insert(self.models[name]["partition"]["definitions"][0]["id"], 1, b"old")
        self.tidb.count("shop", "TID", self.models[tables[0]]["id"], 100)
        self.end_ts = self.tidb.mark()

    def create(self, name):
        parts = partitioned([self.tidb.new_id(), self.tidb.new_id()]) | {"expr": "`id` - 2"}
        return self.tidb.create_table("shop", name, cols=COLUMNS, partition=parts)

    def lose(self, kind, name, query="a statement"):
        tidb, old = self.tidb, self.models[name]
        job = {"id": tidb.new_id(), "type": kind, "state": 6, "start_ts": tidb.mark()}
        job |= {"schema_id": tidb.now.databases["shop"]["id"], "table_id": old["id"]}
        if kind == DROP_PARTITION:
            first, *rest = old["partition"]["definitions"]
            tidb.write_table("shop", old | {"partition": old["partition"] | {"definitions": rest}})
            job["raw_args"] = {"old_physical_tbl_ids": [first["id"]]}
        else:
            tidb.drop_table("shop", name)
        if kind == TRUNCATE:
            self.create(name)
        job |= {"schema_name": "shop", "table_name": name, "query": query}
        tidb.put(meta_key(b"DDLJobHistory", job["id"].to_bytes(8)), json.dumps(job).encode())

    @contextmanager
    def running(self):
        """Yield the start of a restore command."""
        self.store.close()
        backup(self.folder / "store-1", self.folder / "repo", end_ts=self.end_ts)
        models = [
            model | {"name": name_of(name + suffix)}
            for name, model in self.models.items()
            for suffix in ("", "_old", "_old2")
        ]
        with Cluster(self.folder, stores=1) as cluster:
            living = LivingTidb(cluster, models)
            living.tables |= self.tidb.now.tables

            def answer(statement):
                if not (self.counts and statement.startswith("SELECT LOW_PRIORITY COUNT(*)")):
                    return living.answer(statement)
                if (count := self.counts.pop(0)) is None:
                    raise SqlProblem(8175, "exceeding the allowed memory limit")
                return [(count,)]

            with SqlServer(answer) as sql:
                target = "--pd", cluster.pd_address, "--tidb", sql.address
                yield "restore", "--storage", self.folder / "repo", *target, "--json"


def advised(*command):
    refused = bkctl(*command)
    assert refused.code == 2, refused.stderr
    return [shlex.split(each) for each in re.findall(r"run: bkctl (.*)", refused.stderr)]


def saved(done):
    return Path(done.document["sql_file"]).read_text()


@pytest.mark.parametrize(
    ("counts", "code", "text"),
    [
        ([0, 35], 0, "which all stay: 35"),
        ([0, None], 0, "which all stay: not counted"),
        ([3, 0, 35], 0, "collide so far: 3, all in equal rows"),
        ([3, 2, 35], 8, "shop.orders: 3, of which 2 have other values"),
        ([None], 8, "collide in shop.orders were not counted"),
    ],
)
def test_a_truncated_table_gets_a_copy_and_sql_that_merges_it(tmp_path, counts, code, text):
    shop = Shop(tmp_path, "orders", "intact")
    shop.lose(TRUNCATE, "orders")
    shop.counts = [*counts]
    with shop.running() as restore:
        (only,) = advised(*restore, "--before-drop", "--filter", "shop.*")
        done = bkctl(*only)
    assert (done.code, text in done.stdout) == (code, True), done.stderr
    assert [each["name"] for each in done.document["tables"]] == ["shop.orders_old"]
    raised, inserted = done.document["statements"][1:]
    assert raised == "ALTER TABLE `shop`.`orders` AUTO_INCREMENT=101"
    assert f"\n{inserted};\n" in saved(done)
    assert re.match(
        r"BATCH .* INSERT INTO `shop`.`orders` .* FROM `shop`.`orders_old` ON", inserted
    )


def test_a_dropped_partition_is_restored_alone(tmp_path):
    shop = Shop(tmp_path, "events", "intact")
    shop.lose(DROP_PARTITION, "events")
    with shop.running() as restore:
        first, second = advised(*restore, "--before-drop", "--filter", "shop.*")
        assert first[first.index("--partition") + 1] == "P0"
        assert "FROM `shop`.`events_old` ON" in saved(bkctl(*first))
        _, again = advised(*second)
        assert "FROM `shop`.`events_old2` PARTITION (`P0`) ON" in saved(bkctl(*again))


def test_a_plain_restore_advises_replace_last_and_comments_the_merge_out(tmp_path):
    shop = Shop(tmp_path, "orders", "intact")
    shop.lose(TRUNCATE, "orders")
    shop.counts = [3, 2, 35]
    with shop.running() as restore:
        assert "destroys the live rows" in bkctl(*restore).stderr.splitlines()[-1]
        copy, replacing = advised(*restore)
        done = bkctl(*copy)
        again, _ = advised(*copy)
    assert ["--replace" in each for each in (copy, replacing, again)] == [False, True, False]
    assert "shop.orders=shop.orders_old2" in again
    assert (done.code, "warning: table" in done.stderr) == (0, False)
    assert all(f"\n-- {each};" in saved(done) for each in done.document["statements"])
    assert re.findall(r"INSERT INTO (\S+)", saved(done)) == ["`shop`.`orders`"]


@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_table_that_is_still_missing_keeps_its_name(tmp_path, is_created_again):
    shop = Shop(tmp_path, "a", "b", "intact")
    for name in "ab":
        shop.lose(DROP, name)
    if is_created_again:
        shop.create("a")
    with shop.running() as restore:
        (only,) = advised(*restore, "--before-drop", "--filter", "shop.*")
        done = bkctl(*only)
    names = {each["name"] for each in done.document["tables"]}
    assert (done.code, names) == (0, {"shop.a" + "_old" * is_created_again, "shop.b"})


def test_many_tables_go_to_a_free_database_and_the_others_keep_their_names():
    tables, others = [("Shop", f"t{n}") for n in range(20)], [("Shop", "gone"), ("crm", "t")]
    given = Renames.parse(["crm=staging", "shop.t1=shop.mine"])
    rules = renaming(tables, "old", {("shop_old", "")}, given, others).values["rename"]
    new = Renames.parse(rules)
    assert len(rules) == 3
    assert {new.of(*each) for each in tables} == {("shop_old2", name) for _, name in tables}
    assert [new.of(*each) for each in others] == [("Shop", "gone"), ("staging", "t")]
