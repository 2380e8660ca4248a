"""After an accident, the README's command and the first one that it prints lose no live row.

One cluster with a log has a database for each accident, and an application that writes to all.
"""

import json
import re
import shlex
import threading
from collections import defaultdict
from itertools import count
from types import SimpleNamespace

import pymysql
import pytest

from tests.docs.blocks import find_command
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, br, run_bkctl

pytestmark = pytest.mark.cluster

CREATE = (
    "CREATE TABLE {} (id INT AUTO_INCREMENT, day INT, token INT, PRIMARY KEY (id, day)) PARTITION "
    "BY RANGE (day) (PARTITION p1 VALUES LESS THAN (2), PARTITION p2 VALUES LESS THAN (3))"
)
DUMP = "DROP TABLE IF EXISTS {}", CREATE, "INSERT INTO {} VALUES (2, 1, -1000)"
# For each database: its tables, and the statements that each suffers in turn.
ACCIDENTS = {
    "dropped": (["orders"], ["DROP TABLE {}"]),
    "truncated": (["orders"], ["TRUNCATE {}"]),
    "parted": (["orders"], ["ALTER TABLE {} DROP PARTITION p1"]),
    "cleaned_up": (["orders"], ["TRUNCATE {}", "DROP TABLE {}"]),
    "dumped": (["items", "orders", "users"], DUMP),
}
TABLES = [f"{database}.{each}" for database, (names, _) in ACCIDENTS.items() for each in names]
_NO_TABLE, _SCHEMA_CHANGED = 1146, 8028


class Application(threading.Thread):
    """Inserts a new token into each table in turn, and records those that TiDB has acknowledged."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.acknowledged, self.errors, self.rounds = defaultdict(list), [], 0
        self.cluster, self.stopped = cluster, threading.Event()

    def run(self):
        with self.cluster.sql() as sql:
            for token in count(1):
                for table in TABLES:
                    try:
                        sql.run(f"INSERT INTO {table} (day, token) VALUES (2, {token})")
                        self.acknowledged[table].append(token)
                    except pymysql.MySQLError as e:
                        if e.args[0] not in (_NO_TABLE, _SCHEMA_CHANGED):
                            self.errors.append((table, e))
                self.rounds = token
                if self.stopped.wait(0.2):
                    return

    def wait(self):
        """Wait until each table has had an attempt, and return a token that is not yet sent."""
        goal = self.rounds + 2
        self.cluster.wait_for("the application", lambda: self.rounds >= goal)
        return self.rounds + 2


@pytest.fixture(scope="module")
def site(release, tmp_path_factory):
    """Cause all accidents. `old` has the tokens before each, and `since` the first after it."""
    with Cluster(tmp_path_factory.mktemp("accidents"), release, Settings()) as cluster:
        cluster.start()
        log, backups = cluster.home / "log", cluster.home / "backups"
        br(cluster, "log", "start", "--task-name", "pitr", "-s", f"local://{log}")
        application, old, since = Application(cluster), {}, {}
        with cluster.sql() as sql:
            for table in TABLES:
                sql.run(f"CREATE DATABASE IF NOT EXISTS {table.partition('.')[0]}")
                sql.run(CREATE.format(table))
                sql.insert(table, [(n, 1 + n % 2, -n) for n in range(1, 51)])
            source = *cluster.db_options, "--pd", cluster.pd, "--priority", "normal"
            bkctl("backup", *source, "--storage", backups)
            application.start()
            application.wait()
            for table in TABLES:
                old[table] = tokens_in(sql, table)
                for statement in ACCIDENTS[table.partition(".")[0]][1]:
                    sql.run(statement.format(table))
                    since[table] = application.wait()
        try:
            yield SimpleNamespace(cluster=cluster, application=application, old=old, since=since)
        finally:
            application.stopped.set()
            application.join()


def tokens_in(sql, table):
    return {int(token) for (token,) in sql.run(f"SELECT token FROM {table}")}


def readme_command(cluster, rule):
    line = find_command("README.md", "restore --before-drop").removeprefix("bkctl ")
    own = {
        "shop.orders": rule,
        "/srv/backups": cluster.home / "backups",
        "/logs": cluster.home / "log",
        "10.0.0.1:2379": cluster.pd,
        "10.0.0.1:4000": cluster.tidb,
    }
    return [own.get(word, word) for word in shlex.split(line)]


@pytest.mark.parametrize("database", ACCIDENTS)
def test_the_first_advice_loses_no_row(site, database):
    tables, application = [e for e in TABLES if e.startswith(f"{database}.")], site.application
    rule = tables[0] if len(tables) == 1 else f"{database}.*"
    done = run_bkctl(*readme_command(site.cluster, rule), "--json", exit_code=None)
    assert "--replace" not in done.stderr
    if done.returncode == 2:
        first = shlex.split(re.search(r"run: bkctl (.*)", done.stderr)[1])
        assert ("--partition" in first) == (database == "parted")
        done = run_bkctl(*first, exit_code=None)
    # A table that was emptied and stayed in use has given out old IDs again.
    assert done.returncode == (8 if database in ("truncated", "dumped") else 0), done.stderr
    document = json.loads(done.stdout)
    restored = {each["from"]: each["name"] for each in document["tables"]}

    def live_tokens(sql, table):
        application.wait()
        first = 0 if database == "parted" else site.since[table]
        acknowledged = {each for each in [*application.acknowledged[table]] if each >= first}
        live = tokens_in(sql, table)
        assert acknowledged <= live, table
        return live

    with site.cluster.sql() as sql:
        before = {table: live_tokens(sql, table) for table in tables}
        for statement in document["statements"]:
            sql.run(statement)
        for table in tables:
            live = live_tokens(sql, table)
            assert live >= before[table] | set(range(-50, -2, 2)), table
            in_copy = tokens_in(sql, restored[table]) if done.returncode else set()
            assert site.old[table] <= live | in_copy, table
            sql.run(f"ADMIN CHECK TABLE {table}")
    assert application.errors == []
