"""The manual's restore commands, and those that bkctl prints, end with a TiDB that can be used.

Only addresses, paths and times are replaced.
"""

import json
import re
import shlex
from contextlib import contextmanager

import pymysql
import pytest

from tests.docs.blocks import blocks_of, command_lines
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.tools import bkctl, br, log_checkpoint, run_bkctl
from tests.support.oracles import ROOT

pytestmark = pytest.mark.cluster

TABLES = "shop.orders", "shop.events", "crm.people"
SHOP = TABLES[:2]
PARTITIONS = (
    " PARTITION BY RANGE (id) (PARTITION p20261122 VALUES LESS THAN (4), "
    "PARTITION later VALUES LESS THAN MAXVALUE)"
)
_REPOSITORIES = r"local:///backups|/srv/backups|s3://backups/prod|\./rescued"
KINDS = pytest.mark.parametrize(("kind", "filled"), [("whole", TABLES), ("manual", SHOP)])
KILLED_AFTER_THE_LOAD = """
import os
from bkctl.restore.cluster.checks.table_id_guard import TableIds
TableIds.check_again = lambda *_: os._exit(9)
"""


def recipe(page, text):
    """Return the commands of the page's first shell block that has `text`."""
    block = next(each for each in blocks_of(ROOT / "docs" / page) if text in each.text)
    return [words[1:] for words in command_lines(block.text)]


def advice(done):
    """Return the commands of the last message that has any."""
    line = re.findall(r"run: (bkctl .*)", done.stderr)[-1]
    return [shlex.split(each)[1:] for each in line.split(" && ")]


def follow(commands, cluster, repository, topology=(), **how):
    """Run commands, and return the result of the last."""
    for words in commands:
        line = re.sub(r"10\.0\.0\.\d:2379", cluster.pd, shlex.join(words))
        line = re.sub(r"(10\.0\.0\.\d|HOST):4000", cluster.tidb, line)
        line = re.sub(r"--topology \w+", shlex.join(map(str, topology)), line)
        line = re.sub(_REPOSITORIES, str(repository), line)
        line = line.replace("s3://scratch/restores", str(cluster.home / "checkpoints"))
        done = run_bkctl(*shlex.split(line), **how)
    return done


@pytest.fixture(scope="module")
def backups(release, tmp_path_factory):
    """Return a directory with a repository for each kind of backup."""
    home = tmp_path_factory.mktemp("source")
    with Cluster(home, release, Settings()) as source:
        source.start()
        # Only a logged index entry proves that the task has no filter.
        br(source, "log", "start", "--task-name", "test", "-s", home / "log")
        with source.sql() as sql:
            for name in TABLES:
                sql.run(f"CREATE DATABASE IF NOT EXISTS {name.partition('.')[0]}")
                parts = PARTITIONS * (name == "shop.events")
                sql.run(f"CREATE TABLE {name} (id INT AUTO_INCREMENT KEY, n INT, KEY (n)){parts}")
                sql.run(f"INSERT INTO {name} (n) VALUES (1), (2), (3)")
            sql.run("CREATE USER app IDENTIFIED BY 'secret'")
            sql.run("GRANT ALL ON shop.* TO app")
            sql.run("GRANT ALL ON crm.people TO app")
        stores = *source.db_options, "--pd", source.pd
        bkctl("backup", *stores, "--storage", home / "whole", "--name", "nightly-42")
        bkctl("backup", *stores, "--storage", home / "shop", "--filter", "shop.*")
        [words] = recipe("backups.md", "--filter")
        assert words[1:5] == ["--topology", "prod", "--storage", "local:///backups"]
        for name in ("nightly-41", "nightly-42"):
            bkctl("backup", *stores, "--storage", home / "manual", "--name", name, *words[5:])
        br(source, "backup", "db", "--db", "shop", "-s", home / "br")
        with source.sql() as sql:
            end_ts = sql.tso()
        source.wait_for("the log's checkpoint", lambda: log_checkpoint(home / "log") > end_ts)
        source.kill()
        bkctl("backup", *source.db_options, "--storage", home / "rescued")
    return home


@contextmanager
def new_cluster(release, home):
    with Cluster(home, release, Settings()) as cluster:
        cluster.start(tidb=False)
        yield cluster


def assert_usable(cluster, filled, *, has_users=True):
    """Start TiDB, log in, and insert into each table; the `filled` ones have their rows."""
    cluster.start()
    login = {"user": "app", "password": "secret"} if has_users else {"user": "root"}
    port = int(cluster.tidb.partition(":")[2])
    with pymysql.connect(host="127.0.0.1", port=port, autocommit=True, **login) as connection:
        cursor = connection.cursor()
        for name in TABLES if has_users else filled:
            cursor.execute(f"INSERT INTO {name} (n) VALUES (4)")
            cursor.execute(f"SELECT n FROM {name} ORDER BY n")
            assert [n for (n,) in cursor] == ([1, 2, 3, 4] if name in filled else [4]), name
    with cluster.sql() as sql:
        for name in filled:
            sql.run(f"ADMIN CHECK TABLE {name}")


@KINDS
def test_an_entire_backup(backups, release, tmp_path, kind, filled):
    with new_cluster(release, tmp_path) as cluster:
        done = follow(recipe("restore.md", "--dry-run"), cluster, backups / kind)
        assert "system tables" not in done.stderr
        assert ("without rows: crm.people" in done.stderr) == (kind == "manual")
        assert_usable(cluster, filled)
        with cluster.sql() as sql:
            sql.run("DROP TABLE shop.orders")
        follow(recipe("restore-tables.md", "orders_yesterday"), cluster, backups / kind)
        assert_usable(cluster, ["shop.orders", "shop.orders_yesterday"], has_users=False)


@pytest.mark.parametrize("kind", ["whole", "manual"])
def test_the_manuals_steps_for_some_tables(backups, release, tmp_path, kind):
    with new_cluster(release, tmp_path) as cluster:
        done = follow(recipe("restore.md", "--start-key 6D"), cluster, backups / kind)
        assert "system tables" not in done.stderr
        assert_usable(cluster, SHOP)


@pytest.mark.parametrize("option", ["--filter", "--start-key"])
def test_the_steps_that_a_refusal_prints(backups, release, tmp_path, option):
    selection = option, "shop.orders", *("--log", backups / "log") * (option == "--filter")
    with new_cluster(release, tmp_path) as cluster:
        into = "--storage", backups / "whole", "--pd", cluster.pd, "--verify"
        follow(advice(run_bkctl("restore", *into, *selection, exit_code=2)), cluster, backups)
        assert_usable(cluster, ["shop.orders"])


def test_steps_without_system_tables_print_the_last_one(backups, release, tmp_path):
    with new_cluster(release, tmp_path) as cluster:
        into = "--storage", backups / "whole", "--pd", cluster.pd
        run_bkctl("restore", *into, "--start-key", "6D", "--end-key", "6E")
        done = run_bkctl("restore", *into, "--filter", "*.*", "--filter", "!mysql.user")
        assert "nobody can log in" in done.stderr
        follow(advice(done), cluster, backups)
        assert_usable(cluster, TABLES)


def test_backups_without_accounts_are_restored_through_tidb(backups, release, tmp_path):
    with new_cluster(release, tmp_path) as cluster:
        dry_run, _ = recipe("restore.md", "--dry-run")
        into = "restore", "--pd", cluster.pd, "--storage"
        ways = [
            (SHOP, advice(follow([dry_run], cluster, backups / "shop"))),
            (SHOP, advice(run_bkctl(*into, backups / "br", exit_code=2))),
            (SHOP, recipe("restore.md", "2379 --tidb")),
        ]
        selection = "--filter", "shop.orders", "--log", backups / "log"
        refused = run_bkctl(*into, backups / "shop", *selection, exit_code=2)
        cluster.start()
        for filled, commands in (*ways, (["shop.orders"], advice(refused))):
            done = follow(commands, cluster, backups / "shop")
            assert ("has no users" in done.stdout + done.stderr) == (filled == SHOP)
            assert_usable(cluster, filled, has_users=False)
            with cluster.sql() as sql:
                sql.run("DROP DATABASE shop")


def test_tables_and_accounts_come_back_beside_a_running_tidb(backups, release, tmp_path):
    with new_cluster(release, tmp_path) as cluster:
        cluster.start()
        [words] = recipe("restore.md", "2379 --tidb")
        done = follow([words], cluster, backups / "manual")
        note = re.search(
            r"only with --accounts, such as (--accounts \S+)", done.stdout + done.stderr
        )
        follow([[*words, *shlex.split(note[1])]], cluster, backups / "manual")
        words = recipe("point-in-time.md", "orders_old")[-1]
        at = str(log_checkpoint(backups / "log") - 1)
        words[words.index("--at") + 1], words[words.index("/logs")] = at, str(backups / "log")
        words[words.index("/backups")] = str(backups / "manual")
        follow([words], cluster, backups)
        assert_usable(cluster, [*SHOP, "shop.orders_old"], has_users=False)
        with cluster.sql() as sql:
            assert sql.number("SELECT COUNT(*) FROM mysql.user WHERE user = 'app'") == 1


def test_the_rescue(backups, release, tmp_path):
    with new_cluster(release, tmp_path) as cluster:
        follow(recipe("rescue.md", "a new cluster")[-1:], cluster, backups / "rescued")
        assert_usable(cluster, TABLES)


@KINDS
def test_restores_through_the_hosts(backups, release, tmp_path, kind, filled):
    entire, tables = recipe("restore.md", "--topology new")
    with new_cluster(release, tmp_path) as cluster, hosts_of(cluster, names_pd=True) as (_, hosts):
        follow([entire], cluster, backups / kind, hosts)
        assert_usable(cluster, filled)
        with cluster.sql() as sql:
            sql.run("DROP DATABASE shop")
        follow([tables], cluster, backups / kind, hosts)
        assert_usable(cluster, SHOP, has_users=False)

        with cluster.sql() as sql:
            moment = str(sql.tso())
            sql.run("DELETE FROM shop.orders")
        steps = recipe("restore-tables.md", "--as-new")
        steps[0][steps[0].index("--end-ts") + 1] = moment
        follow(steps, cluster, tmp_path / "before", hosts)
        with cluster.sql() as sql:
            sql.run("DELETE FROM shop.orders WHERE n = 4")
        assert_usable(cluster, ["shop.orders"], has_users=False)


@KINDS
def test_a_resumed_restore_and_a_lost_partition(backups, release, tmp_path, kind, filled):
    first, resumed = recipe("restore.md", "--checkpoint-storage")
    [partition] = recipe("restore-tables.md", "--partition")
    with new_cluster(release, tmp_path) as cluster:
        follow([first], cluster, backups / kind, patch=KILLED_AFTER_THE_LOAD, exit_code=9)
        follow([resumed], cluster, backups / kind)
        assert_usable(cluster, filled)
        with cluster.sql() as sql:
            partition[partition.index("--before-drop")] = f"--at={sql.tso()}"
            sql.run("DELETE FROM shop.events")
            done = follow([[*partition, "--json"]], cluster, backups / kind)
            for statement in json.loads(done.stdout)["statements"]:
                sql.run(statement)
        assert_usable(cluster, ["shop.events"], has_users=False)
