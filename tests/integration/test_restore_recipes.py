"""The manual's restore commands, and those that bkctl prints, end with a TiDB that can be used.

Only addresses, paths and times are replaced.
"""

import re
import shlex
from contextlib import contextmanager

import pymysql
import pytest

from tests.docs.blocks import blocks_of, command_lines
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, br, log_checkpoint, run_bkctl
from tests.support.oracles import ROOT

pytestmark = pytest.mark.cluster

TABLES = "shop.orders", "shop.events", "crm.people"
SHOP = TABLES[:2]


def recipe(page, text):
    """Return the commands of the page's first shell block that has `text`."""
    block = next(each for each in blocks_of(ROOT / "docs" / page) if text in each.text)
    return [words[1:] for words in command_lines(block.text)]


def advice(done):
    """Return the commands of the last message that has any."""
    line = re.findall(r"run: (bkctl .*)", done.stderr)[-1]
    return [shlex.split(each)[1:] for each in line.split(" && ")]


def follow(commands, cluster, repository, exit_code=0):
    """Run commands, and return the result of the last."""
    for words in commands:
        line = re.sub(r"10\.0\.0\.\d:2379", cluster.pd, shlex.join(words))
        line = re.sub(r"(10\.0\.0\.\d|HOST):4000", cluster.tidb, line)
        line = re.sub(r"local:///backups|/srv/backups", str(repository), line)
        done = run_bkctl(*shlex.split(line), exit_code=exit_code)
    return done


@pytest.fixture(scope="module")
def backups(release, tmp_path_factory):
    """Return a directory with a repository for each kind of backup."""
    home = tmp_path_factory.mktemp("source")
    with Cluster(home, release, Settings()) as source:
        source.start()
        with source.sql() as sql:
            for name in TABLES:
                sql.run(f"CREATE DATABASE IF NOT EXISTS {name.partition('.')[0]}")
                parts = " PARTITION BY HASH (id) PARTITIONS 2" * (name == "shop.events")
                sql.run(f"CREATE TABLE {name} (id INT AUTO_INCREMENT KEY, n INT, KEY (n)){parts}")
                sql.run(f"INSERT INTO {name} (n) VALUES (1), (2), (3)")
            sql.run("CREATE USER app IDENTIFIED BY 'secret'")
            sql.run("GRANT ALL ON shop.* TO app")
            sql.run("GRANT ALL ON crm.people TO app")
        br(source, "log", "start", "--task-name", "test", "-s", home / "log")
        stores = *source.db_options, "--pd", source.pd
        bkctl("backup", *stores, "--storage", home / "whole")
        bkctl("backup", *stores, "--storage", home / "shop", "--filter", "shop.*")
        [words] = recipe("backups.md", "--filter")
        assert words[1:5] == ["--topology", "prod", "--storage", "local:///backups"]
        for _ in ("full", "incremental"):
            bkctl("backup", *stores, "--storage", home / "manual", *words[5:])
        br(source, "backup", "db", "--db", "shop", "-s", home / "br")
        with source.sql() as sql:
            end_ts = sql.tso()
        source.wait_for("the log's checkpoint", lambda: log_checkpoint(home / "log") > end_ts)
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


@pytest.mark.parametrize(("kind", "filled"), [("whole", TABLES), ("manual", SHOP)])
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
        note = re.search(r"To read them, restore (.*?);", done.stdout + done.stderr)
        follow([[*words, *shlex.split(note[1])]], cluster, backups / "manual")
        words = recipe("point-in-time.md", "orders_old")[-1]
        at = str(log_checkpoint(backups / "log") - 1)
        words[words.index("--at") + 1], words[words.index("/logs")] = at, str(backups / "log")
        words[words.index("/backups")] = str(backups / "manual")
        follow([words], cluster, backups)
        assert_usable(cluster, [*SHOP, "shop.orders_old"], has_users=False)
        with cluster.sql() as sql:
            assert sql.number("SELECT COUNT(*) FROM mysql_old.user WHERE user = 'app'") == 1
