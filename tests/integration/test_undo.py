"""An UPDATE and a DELETE without WHERE are found and undone while a client keeps writing."""

import json
import random
import threading
from itertools import count

import pymysql
import pytest

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import collect_garbage
from tests.integration.tools import bkctl, br, run_bkctl

pytestmark = pytest.mark.cluster

ROWS = 1000
ACCIDENTS = {"update": "UPDATE {} SET balance = 0", "delete": "DELETE FROM {}"}


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    """Return three stores with a running log backup, and a full backup to go with it."""
    with Cluster(tmp_path_factory.mktemp("undo"), release, Settings(stores=3)) as own:
        workload.prepare(own)
        br(own, "log", "start", "--task-name", "log", "-s", own.home / "log")
        bkctl("backup", *own.db_options, "--pd", own.pd, "--storage", own.home / "backups")
        yield own


class Writer:
    """Writes to a table until it is stopped. `rows` is the table as if only it had written."""

    def __init__(self, cluster, table):
        self.rows = {id: (1000 + id, 0) for id in range(ROWS)}
        self.written = []
        self._cluster, self._table = cluster, table
        self._stop, self._error = threading.Event(), None
        self._thread = threading.Thread(target=self._run, daemon=True)
        with cluster.sql() as sql:
            sql.run(
                f"CREATE TABLE {table} (id INT PRIMARY KEY, balance INT, visits INT, KEY (balance))"
            )
            sql.run(f"SPLIT TABLE {table} BY (250), (500), (750)")
            sql.insert(table, [(id, *row) for id, row in self.rows.items()])

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *error):
        self._stop.set()
        self._thread.join()
        assert self._error is None, self._error

    def wait_for_writes(self):
        goal = len(self.written) + 20
        self._cluster.wait_for("writes", lambda: len(self.written) >= goal or self._error)

    def _run(self):
        rng = random.Random(1)
        try:
            with self._cluster.sql() as sql:
                for number in count(10 * ROWS):
                    if self._stop.wait(0.1):
                        return
                    self._write(sql, number, rng.randrange(ROWS))
        except pymysql.MySQLError as e:
            self._error = e

    def _write(self, sql, number, id):
        kind = ("insert", "other column", "same column", "replace")[number % 4]
        id = number if kind == "insert" else id
        balance, visits = self.rows.get(id, (0, 0))
        if kind == "other column":
            sql.run(f"UPDATE {self._table} SET visits = visits + 1 WHERE id = {id}")
            row = balance, visits + 1
        elif kind == "same column":
            sql.run(f"UPDATE {self._table} SET balance = {number} WHERE id = {id}")
            row = number, visits
        else:
            sql.run(f"REPLACE INTO {self._table} VALUES ({id}, {number}, 0)")
            row = number, 0
        if sql.number("SELECT ROW_COUNT()"):
            self.rows[id] = row
            self.written.append((kind, id))


def wait_for_log(cluster):
    """Wait until the log backup has everything that has been committed."""
    with cluster.sql() as sql:
        now = sql.tso()
    files = cluster.home / "log" / "v1" / "global_checkpoint"
    cluster.wait_for(
        "the log's checkpoint",
        lambda: any(
            int.from_bytes(each.read_bytes(), "little") > now for each in files.glob("*.ts")
        ),
    )


@pytest.mark.parametrize("accident", ACCIDENTS)
@pytest.mark.parametrize("origin", ["cluster", "log"])
def test_accident_is_found_and_undone(cluster, origin, accident):
    table, source = f"shop.{origin}_{accident}", ["--pd", cluster.pd]
    with Writer(cluster, table) as writer, cluster.sql() as sql:
        since = sql.tso()
        writer.wait_for_writes()
        sql.run(ACCIDENTS[accident].format(table))
        txn = str(json.loads(sql.run("SELECT @@tidb_last_txn_info")[0][0])["start_ts"])
        first = len(writer.written) + 1
        writer.wait_for_writes()
        overwritten = {id for kind, id in writer.written[first:] if kind == "replace"}
        if origin == "log":
            wait_for_log(cluster)
            collect_garbage(cluster)
            wait_for_log(cluster)
            refused = run_bkctl("changes", *source, "--start-ts", since, exit_code=2)
            assert "safe point" in refused.stderr
            source += ["--storage", cluster.home / "backups", "--log", cluster.home / "log"]

        listed = run_bkctl("changes", *source, "--start-ts", since).stdout
        assert [line.split()[2] for line in listed.splitlines() if line.startswith("*")] == [txn]
        script = run_bkctl("undo", *source, "--txn", txn, exit_code=8).stdout
        assert script.count(";\n") > ROWS / 2
        apply = ("undo", *source, "--txn", txn, "--tidb", cluster.tidb, "--apply", "--json")
        result = json.loads(run_bkctl(*apply, exit_code=8).stdout)
        writer.wait_for_writes()

    conflicts = {int(each["row"].split()[-1]) for each in result["conflicts"]}
    assert overwritten <= conflicts <= {id for kind, id in writer.written if kind != "other column"}
    with cluster.sql() as sql:
        rows = sql.run(f"SELECT * FROM {table} ORDER BY id")
        assert {int(row[0]): (int(row[1]), int(row[2])) for row in rows} == writer.rows
        sql.run(f"ADMIN CHECK TABLE {table}")
        (again,) = json.loads(run_bkctl(*apply, exit_code=8).stdout)["tables"]
        assert again["delete"] == again["update"] == again["insert"] == 0
        assert sql.run(f"SELECT * FROM {table} ORDER BY id") == rows


def test_parent_with_a_later_child_is_not_deleted(cluster):
    if cluster.release.version < (6, 6):
        pytest.skip("this version does not enforce foreign keys")
    with cluster.sql() as sql:
        sql.run("CREATE TABLE shop.parent (id INT PRIMARY KEY)")
        sql.run(
            "CREATE TABLE shop.child (id INT PRIMARY KEY, parent INT,"
            " FOREIGN KEY (parent) REFERENCES shop.parent (id) ON DELETE CASCADE)"
        )
        sql.run("INSERT INTO shop.parent VALUES (1)")
        txn = json.loads(sql.run("SELECT @@tidb_last_txn_info")[0][0])["start_ts"]
        sql.run("INSERT INTO shop.child VALUES (1, 1)")
        apply = ("undo", "--pd", cluster.pd, "--txn", txn, "--tidb", cluster.tidb, "--apply")
        assert "foreign key refer" in run_bkctl(*apply, exit_code=8).stdout
        assert "foreign key refer" in run_bkctl(*apply, "--overwrite", exit_code=8).stdout
        assert sql.run("SELECT * FROM shop.parent") == [(b"1",)]
        assert sql.run("SELECT * FROM shop.child") == [(b"1", b"1")]


def test_statement_notices_a_change_of_trailing_spaces_in_a_key(cluster):
    with cluster.sql() as sql:
        sql.run("CREATE TABLE shop.padded (k VARCHAR(9), PRIMARY KEY (k) CLUSTERED)")
        sql.run("INSERT INTO shop.padded VALUES ('a')")
        txn = json.loads(sql.run("SELECT @@tidb_last_txn_info")[0][0])["start_ts"]
        (planned,) = bkctl("undo", "--pd", cluster.pd, "--txn", txn)["statements"]
        assert "FullScan" not in str(sql.run(f"EXPLAIN {planned['sql']}"))
        sql.run("UPDATE shop.padded SET k = 'a '")
        sql.run(planned["sql"])
        assert sql.run("SELECT k FROM shop.padded") == [(b"a ",)]
