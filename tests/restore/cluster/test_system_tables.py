"""Tests that a restore says beforehand if TiDB will lack its system tables, and what to run."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest

from bkctl.repository.read.chain_reader import open_chain
from bkctl.restore.cluster.for_tidb.system_tables import has_accounts
from bkctl.storage.local import LocalStorage
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import TablePart, table_prefix
from tests.restore.into_cluster import Archive, restore
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.partial_backups import make_partial
from tests.support.take_backup import backup
from tests.tidb.made import index
from tests.tidb.stores import opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

TABLES = "mysql.user", "mysql.db", "mysql.stats_meta", "shop.orders", "crm.people"
FILTERS = {
    "all": (),
    "shop": ("shop.*",),
    "with-mysql": ("shop.*", "mysql.*", "!mysql.stats_*"),
    "no-user": ("*.*", "!mysql.user"),
    "no-db": ("*.*", "!mysql.db"),
}
SCHEMAS = "--start-key", "6D", "--end-key", "6E"


class Site:
    """A repository with a backup for each of `FILTERS`, and the partial backup `lost`."""

    def __init__(self, folder: Path) -> None:
        self.repository, self.ids = folder / "backups", dict[str, int]()
        store, tidb = opened(folder / "store")
        with store:
            tidb.create_database("shop")
            tidb.create_database("crm")
            for name in TABLES:
                info = tidb.create_table(*name.split("."), index_info=[index(1, "iv")])
                self.ids[name] = info["id"]
                tidb.insert(info["id"], 1, b"v", (1,))
            ends = {name: tidb.mark() for name in FILTERS}
        for name, rules in FILTERS.items():
            tables = TableFilter.parse(rules) if rules else None
            backup(folder / "store", self.repository, end_ts=ends[name], name=name, tables=tables)
        users = self.ids["mysql.user"]
        lost = [(table_prefix(users), table_prefix(users + 1))]
        make_partial(self.repository, "all", self.repository / "lost", lost)

    def restore(self, cluster: Cluster, folder: Path, *options: object):
        return restore(Archive(self.repository, ({}, {})), cluster, folder, *options)

    def filled(self, cluster: Cluster) -> set[str]:
        """Return the tables that have rows in the cluster."""
        keys = cluster.contents()
        prefixes = {name: TablePart(each).prefix for name, each in self.ids.items()}
        return {name for name, own in prefixes.items() if any(e.startswith(own) for e in keys)}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Site:
    with inline():
        return Site(tmp_path_factory.mktemp("site"))


def follow(stderr: str, folder: Path) -> str:
    """Run the commands of the last advice, and return the messages of the last command."""
    for command in re.findall(r"run: (bkctl .*)", stderr)[-1].split(" && "):
        done = bkctl(*shlex.split(command)[1:], env={"XDG_STATE_HOME": str(folder / "state")})
        assert done.code == 0, done.stderr
    return done.stderr


@pytest.mark.parametrize("name", [("shop",), ("no-user",), ("lost", "--partial")])
def test_a_backup_without_accounts_is_restored_with_a_warning(site, tmp_path, name):
    with Cluster(tmp_path, stores=1) as cluster:
        planned = site.restore(cluster, tmp_path, *name, "--dry-run")
        assert (planned.code, cluster.contents()) == (8 if "--partial" in name else 0, {})
        done = site.restore(cluster, tmp_path, *name, "--json")
        assert "shop.orders" in site.filled(cluster)
    assert done.code == 8
    assert "mysql.user" in json.loads(done.stdout)["missing_system_tables"]
    for each in (planned, done):
        assert "nobody can log in" in each.stderr
        assert f"--name {name[0]} --tidb HOST:4000\n" in each.stderr
        assert ("an older backup with --fill-from" in each.stderr) == ("--partial" in name)


@pytest.mark.parametrize(
    ("name", "warning"),
    [("all", ""), ("with-mysql", "without rows: crm.people;"), ("no-db", "no rows of mysql.db,")],
)
def test_a_backup_with_accounts_succeeds(site, tmp_path, name, warning):
    with Cluster(tmp_path, stores=1) as cluster:
        done = site.restore(cluster, tmp_path, name)
    assert done.code == 0
    assert warning in done.stderr
    assert "run: " not in done.stderr


@pytest.mark.parametrize("name", ["all", "with-mysql"])
@pytest.mark.parametrize("option", ["--filter", "--start-key"])
def test_the_steps_of_a_refusal_include_the_system_tables(site, tmp_path, name, option):
    with Cluster(tmp_path, stores=1) as cluster:
        refused = site.restore(cluster, tmp_path, name, option, "shop.orders")
        assert (refused.code, cluster.contents()) == (2, {})
        assert "run: " not in follow(refused.stderr, tmp_path)
        assert site.filled(cluster) - {"mysql.stats_meta"} == {*TABLES[:2], "shop.orders"}


def test_no_steps_are_advised_for_a_backup_without_accounts(site, tmp_path):
    with Cluster(tmp_path, stores=1) as cluster:
        refused = site.restore(cluster, tmp_path, "shop", "--filter", "shop.*")
    assert refused.code == 2
    assert "6D" not in refused.stderr
    assert "--name shop --tidb HOST:4000 --filter 'shop.*'" in refused.stderr


def test_each_step_warns_until_the_cluster_has_the_system_tables(site, tmp_path):
    steps = [
        (SCHEMAS, "TiDB cannot start"),
        (("--filter", "shop.*"), "TiDB cannot start"),
        (("--filter", "mysql.tidb"), "nobody can log in"),
        (("--filter", "mysql.user"), "privileges or global variables are missing"),
    ]
    with Cluster(tmp_path, stores=1) as cluster:
        for options, effect in steps:
            done = site.restore(cluster, tmp_path, "all", *options)
            assert done.code == 0
            assert effect in done.stderr
        assert "run: " not in follow(done.stderr, tmp_path)
        assert "run: " not in site.restore(cluster, tmp_path, "all", "--filter", "crm.*").stderr
        assert site.filled(cluster) == set(TABLES)


def test_which_backups_have_accounts(site):
    with LocalStorage(site.repository) as storage:
        found = {name for name in (*FILTERS, "lost") if has_accounts(open_chain(storage, name))}
    assert found == {"all", "with-mysql", "no-db"}


def test_a_corrupt_definition_of_a_table_that_was_left_out_stops_no_restore(tmp_path):
    store, tidb = opened(tmp_path / "store")
    with store:
        for database in ("shop", "crm"):
            tidb.create_database(database)
        ids = {name: tidb.create_table(*name.split("."))["id"] for name in TABLES}
        for each in ids.values():
            tidb.insert(each, 1, b"v")
        tidb.create_table("crm", "odd", partition="corrupt")
        end = tidb.mark()
    tables = TableFilter.parse(["shop.*", "mysql.*"])
    with inline():
        backup(tmp_path / "store", tmp_path / "backups", end_ts=end, name="b", tables=tables)
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(Archive(tmp_path / "backups", ({}, {})), cluster, tmp_path, "b")
        orders = TablePart(ids["shop.orders"]).prefix
        assert any(key.startswith(orders) for key in cluster.contents())
    assert done.code == 8, done.stderr
    assert "table crm.odd: not examined" in done.stderr
    assert "without rows: crm.people;" in done.stderr
