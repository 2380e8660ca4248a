"""The manual's recipe brings accounts, privileges and bindings back on every TiDB server."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pymysql
import pytest

from bkctl.commands.history.undo_unseen import _SAFE_POINT
from bkctl.source.gc_check import parse_time
from tests.integration.cluster import Cluster, Settings
from tests.integration.sql import Session
from tests.integration.tools import bkctl
from tests.storage.servers import free_port

pytestmark = pytest.mark.cluster

MANUAL = Path(__file__).parents[2] / "docs/undo.md"
BINDING = "GLOBAL BINDING FOR SELECT * FROM test.t WHERE {0} = 1"
CREATE = f"CREATE {BINDING} USING SELECT * FROM test.t IGNORE INDEX ({{0}}) WHERE {{0}} = 1"


class TwoServers(Cluster):
    def start_second(self) -> int:
        """Start another TiDB server, and return its port."""
        port, config = free_port(), self._tidb_config()
        for old, new in (
            (f"port = {self._ports['tidb']}\n", f"port = {port}\n"),
            (f"port = {self._second_ports['tidb']}\n", f"port = {free_port()}\n"),
            ("tidb.sock", "tidb2.sock"),
            ("tidb-tmp", "tidb2-tmp"),
        ):
            config = config.replace(old, new)
        self._spawn("tidb2", "tidb-server", config)
        self.wait_for("the second TiDB", lambda: ask(port, "SELECT 1"))
        return port


def ask(port, query, user="root", password=""):
    """Return a query's rows, or None if the login or the query fails."""
    try:
        with pymysql.connect(host="127.0.0.1", port=port, user=user, password=password) as own:
            cursor = own.cursor()
            cursor.execute(query)
            return cursor.fetchall()
    except pymysql.MySQLError:
        return None


def bindings(port):
    return sorted(row[1] for row in ask(port, "SHOW GLOBAL BINDINGS"))


def run_recipe(cluster, before):
    """Run the manual's commands with this cluster's addresses, and assert that they succeed."""
    section = MANUAL.read_text().partition("## Users, privileges and bindings")[2]
    text = re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1]
    for old, new in (
        ("--topology prod", f"--db {cluster.stores[0]} --pd {cluster.pd}"),
        ("s3://backups", "backups"),
        ("10.0.0.1:4000", cluster.tidb),
        ("2026-11-23T09:00:00Z", str(before)),
    ):
        assert old in text
        text = text.replace(old, new)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    options = {"cwd": cluster.home, "env": os.environ | {"PATH": path}, "text": True}
    for command in text.replace("\\\n", "").splitlines():
        with cluster.sql() as sql:
            typed = command.replace("2026-11-23T10:30:00Z", str(sql.tso()))
        done = subprocess.run(["sh", "-c", typed], capture_output=True, check=False, **options)
        assert done.returncode == 0, done.stdout + done.stderr


def test_recipe_reaches_both_servers(release, tmp_path):
    with TwoServers(tmp_path, release, Settings()) as cluster:
        cluster.start()
        ports = int(cluster.tidb.split(":")[1]), cluster.start_second()
        with Session(ports[0]) as sql:
            for statement in (
                "USE test",
                "CREATE TABLE t (a INT, b INT, KEY (a), KEY (b))",
                "INSERT INTO t VALUES (1, 2)",
                "CREATE USER ann IDENTIFIED BY 'one', bob IDENTIFIED BY 'two'",
                "CREATE ROLE reader",
                "GRANT SELECT ON test.* TO reader",
                "GRANT reader TO ann",
                "SET DEFAULT ROLE reader TO ann",
                "GRANT SELECT ON test.t TO bob",
                CREATE.format("a"),
            ):
                sql.run(statement)
            wanted = bindings(ports[0])
            source = *cluster.db_options, "--pd", cluster.pd
            bkctl("backup", *source, "--storage", tmp_path / "backups")
            before = sql.tso()
            for statement in (
                "DROP USER ann",
                "REVOKE SELECT ON test.t FROM bob",
                "CREATE USER eve",
                f"DROP {BINDING.format('a')}",
                CREATE.format("b"),
            ):
                sql.run(statement)
            damaged = bindings(ports[0])
        cluster.wait_for("the accident", lambda: bindings(ports[1]) == damaged != wanted)

        run_recipe(cluster, before)
        assert "on the other servers" in (tmp_path / "accounts.sql").read_text()
        assert [bindings(port) for port in ports] == [wanted, wanted]
        for port in ports:
            for login in (("ann", "one"), ("bob", "two")):
                query = port, "SELECT b FROM test.t", *login
                cluster.wait_for("a login", lambda query=query: ask(*query) == ((2,),))
            assert ask(port, "SELECT 1", "eve") is None

        # An undo reads the GC safe point as its user, who may not read mysql.tidb.
        with Session(ports[0]) as sql:
            point = "'tikv_gc_safe_point', '20200101-00:00:00.000 +0000', ''"
            sql.run(f"INSERT IGNORE INTO mysql.tidb VALUES ({point})")
        assert ask(ports[1], "SELECT variable_value FROM mysql.tidb", "bob", "two") is None
        [(_, shown)] = ask(ports[1], _SAFE_POINT, "bob", "two")
        assert parse_time(shown)
