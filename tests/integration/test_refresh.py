"""One cron line refreshes a staging cluster while an application uses it.

BKCTL_KILLS sets how many refreshes are killed at random points.
"""

import json
import os
import random
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count, cycle, islice, product
from threading import Event

import pytest

from bkctl.clients.sql import SqlClient, SqlServer, StatementRejectedError
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, run_bkctl

pytestmark = pytest.mark.cluster

PASSWORD = "night after night"
SCHEMA = (
    "CREATE DATABASE shop",
    "USE shop",
    "CREATE TABLE customers (id INT PRIMARY KEY AUTO_INCREMENT, name VARCHAR(20))",
    """CREATE TABLE orders (id INT PRIMARY KEY AUTO_INCREMENT, customer INT, KEY (customer),
       CONSTRAINT buyer FOREIGN KEY (customer) REFERENCES customers (id) ON DELETE CASCADE)""",
    "CREATE VIEW sales AS SELECT name FROM customers c JOIN orders o ON o.customer = c.id",
    f"CREATE USER app IDENTIFIED BY '{PASSWORD}'",
    "GRANT SELECT ON shop.* TO app",
)
NOTES = """CREATE TABLE shop.notes (id INT PRIMARY KEY, customer INT, KEY (customer),
    CONSTRAINT about FOREIGN KEY (customer) REFERENCES shop.customers (id) ON DELETE CASCADE)"""
# Each customer has one order, so the counts differ if only one of the tables is new.
READ = """SELECT (SELECT COUNT(*) FROM shop.customers), (SELECT COUNT(*) FROM shop.orders),
    (SELECT COUNT(*) FROM shop.sales)"""
KILLS = int(os.environ.get("BKCTL_KILLS", "8"))
# It prints the changes of the schema, and kills the command at a moment of the one with `number`.
KILL_AT = """
import itertools, os, signal, threading
from bkctl.restore.tidb.session import RestoreSession
rows, numbers = RestoreSession.rows, itertools.count()
def rows_or_die(session, statement, *values):
    if not statement.startswith(("CREATE", "ALTER", "RENAME", "DROP")):
        return rows(session, statement, *values)
    print("change:", repr(statement), flush=True)
    if next(numbers) != {number}:
        return rows(session, statement, *values)
    if {moment!r} == "during":
        threading.Timer({seconds}, os.kill, (os.getpid(), signal.SIGKILL)).start()
    if {moment!r} != "before":
        rows(session, statement, *values)
    os.kill(os.getpid(), signal.SIGKILL)
RestoreSession.rows = rows_or_die
"""
KILL_AFTER = """
import os, signal
from bkctl.restore.tidb.session import RestoreSession
rows = RestoreSession.rows
def rows_and_die(session, statement, *values):
    found = rows(session, statement, *values)
    if {words!r} in statement:
        os.kill(os.getpid(), signal.SIGKILL)
    return found
RestoreSession.rows = rows_and_die
"""


@pytest.fixture(scope="module")
def production(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("production"), release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            for statement in SCHEMA:
                sql.run(statement)
        yield cluster


@pytest.fixture(scope="module")
def staging(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("staging"), release, Settings()) as cluster:
        cluster.start()
        yield cluster


def sell(cluster):
    """Add a customer with an order, and return the customer's ID."""
    with cluster.sql() as sql:
        sql.run("INSERT INTO shop.customers (name) VALUES ('someone')")
        customer = sql.number("SELECT LAST_INSERT_ID()")
        sql.run("INSERT INTO shop.orders (customer) VALUES (%s)", customer)
    return customer


def contents(cluster):
    with cluster.sql() as sql:
        return [sql.run(f"SELECT * FROM shop.{e} ORDER BY id") for e in ("customers", "orders")]


def names(cluster):
    with cluster.sql() as sql:
        return sql.number(
            "SELECT COUNT(*) FROM information_schema.tables WHERE table_schema LIKE 'shop%'"
        )


def schemas(cluster):
    """Return the databases, and the foreign keys of their tables."""
    with cluster.sql() as sql:
        return sql.run("SHOW DATABASES LIKE 'shop%'"), sql.run(
            "SELECT table_schema, table_name, constraint_name, referenced_table_schema, "
            "referenced_table_name FROM information_schema.key_column_usage "
            "WHERE referenced_table_name IS NOT NULL ORDER BY 1, 2, 3"
        )


def back_up(production):
    storage = production.home / "backups"
    bkctl("backup", *production.db_options, "--pd", production.pd, "--storage", storage)


def cron_line(production, target):
    own = "--pd", target.pd, "--tidb", target.tidb, "--filter", "shop.*", "--replace"
    return "restore", "latest", "--storage", production.home / "backups", *own


def refresh(production, target, *options):
    done = run_bkctl(*cron_line(production, target), *options, "--json")
    assert "warning" not in done.stderr
    return json.loads(done.stdout)["replace"]


def kill(line, patch):
    print(run_bkctl(*line, patch=patch, exit_code=-signal.SIGKILL).stdout)


@contextmanager
def reading(cluster):
    """Log in as the application, and collect the counts that it sees during the block."""
    seen, ended = set(), Event()

    def read(sql):
        while True:
            is_last = ended.wait(0.02)
            (counts,) = sql.rows(READ)
            assert len(set(counts)) == 1
            seen.add(counts[0])
            if is_last:
                return

    with (
        SqlClient(SqlServer.at(cluster.tidb, "app", PASSWORD)) as sql,
        ThreadPoolExecutor() as pool,
    ):
        reader = pool.submit(read, sql)
        try:
            yield seen
        finally:
            ended.set()
        reader.result()


@contextmanager
def writing(cluster, customer):
    """Write through prepared statements in three sessions, and collect the notes that commit."""
    written, ended, ids = [], Event(), count(1000)

    def write():
        with SqlClient(SqlServer.at(cluster.tidb)) as sql:
            for statement in (
                "USE shop",
                "SET foreign_key_checks = 1",
                "PREPARE buy FROM 'INSERT INTO orders (customer) VALUES (?)'",
                "PREPARE note FROM 'INSERT INTO notes VALUES (?, ?)'",
                "PREPARE look FROM 'SELECT name FROM customers WHERE id = ?'",
            ):
                sql.rows(statement)
            while not ended.wait(0.02):
                sql.rows("SET @id = %s, @customer = %s", own := next(ids), customer)
                with sql.transaction() as transaction:
                    assert transaction.rows("EXECUTE look USING @customer") == (("someone",),)
                    transaction.rows("EXECUTE buy USING @customer")
                    transaction.rows("EXECUTE note USING @id, @customer")
                    transaction.commit()
                written.append(own)

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write) for _ in range(3)]
        try:
            yield written
        finally:
            ended.set()
        for each in writers:
            each.result()


def ready(production, target):
    """Back up a new customer, give the target a live child, and return the customer's ID."""
    customer = sell(production)
    back_up(production)
    with target.sql() as sql:
        sql.run("DROP TABLE IF EXISTS shop.notes")
        if target is not production:
            refresh(production, target)
        sql.run(NOTES)
    return customer


def assert_notes_follow(cluster, customer):
    """Check that the live child's foreign key refers to the new parent, and cascades."""
    with SqlClient(SqlServer.at(cluster.tidb)) as sql:
        shown = sql.rows("SHOW CREATE TABLE shop.notes")[0][1]
        assert (shown.count("FOREIGN KEY"), "`customers` (`id`)" in shown) == (1, True), shown
        if cluster.release.tidb_version >= (6, 6, 0):
            sql.rows("SET foreign_key_checks = 1")
            sql.rows("REPLACE INTO shop.notes VALUES (2, %s)", customer)
            with pytest.raises(StatementRejectedError, match="foreign key constraint fails"):
                sql.rows("INSERT INTO shop.notes VALUES (3, -1)")
            sql.rows("DELETE FROM shop.customers WHERE id = %s", customer)
            for child in ("notes", "orders"):
                assert not sql.rows(f"SELECT 1 FROM shop.{child} WHERE customer = %s", customer)


def test_staging_is_refreshed_night_after_night(production, staging):
    accounts = "--accounts", "app@%"
    first = sell(production)
    back_up(production)
    refresh(production, staging, *accounts)
    with staging.sql() as sql:
        sql.run(NOTES)
        sql.run("INSERT INTO shop.notes VALUES (1, %s)", first)
    with reading(staging) as seen:
        for _ in range(3):
            sell(production)
            back_up(production)
            done = refresh(production, staging, *accounts)
            assert (done["not_in_backup"], done["drop"]) == (["shop.notes"], "")
            assert (contents(staging), names(staging)) == (contents(production), 4)
        last = sell(production)
        back_up(production)
        line = *cron_line(production, staging), *accounts
        kill(line, KILL_AFTER.format(words="RENAME TABLE"))
        assert (contents(staging), names(staging)) == (contents(production), 6)
        refresh(production, staging, *accounts, "--resume")
        assert (contents(staging), names(staging)) == (contents(production), 4)
    assert seen == {1, 2, 3, 4, 5}
    assert_notes_follow(staging, last)


def test_a_killed_refresh_is_finished_by_the_same_command(production, staging):
    customer, seeded = ready(production, staging), random.Random(1)
    expected = contents(production), schemas(staging), 4
    line, never = cron_line(production, staging), KILL_AT.format(number=-1, moment="", seconds=0)
    changes = run_bkctl(*line, patch=never).stdout.count("change:")
    points = [*product(range(changes), ("before", "during", "after"))]
    assert points
    for number, moment in islice(cycle(seeded.sample(points, len(points))), KILLS):
        with staging.sql() as sql:
            sql.run("INSERT INTO shop.customers (name) VALUES ('only here')")
        kill(line, KILL_AT.format(number=number, moment=moment, seconds=seeded.random() / 10))
        assert refresh(production, staging)["drop"] == ""
        assert (contents(staging), schemas(staging), names(staging)) == expected
    assert_notes_follow(staging, customer)


def test_a_killed_refresh_leaves_no_live_table_without_its_cache(production, staging):
    ready(production, staging)
    line, shown = cron_line(production, staging), "SHOW CREATE TABLE shop.orders"
    with staging.sql() as sql:
        sql.run("ALTER TABLE shop.orders CACHE")
        kill(line, KILL_AFTER.format(words="NOCACHE"))
        assert b"CACHED ON" not in sql.run(shown)[0][1]
        kill(line, KILL_AFTER.format(words="COMMENT ="))
        assert b"CACHED ON" in sql.run(shown)[0][1]
    assert refresh(production, staging)["drop"] == ""
    assert (contents(staging), names(staging)) == (contents(production), 4)


def test_the_privileges_in_the_manual_are_enough(production, staging):
    customer, usual = ready(production, staging), "CREATE, ALTER, DROP, SELECT, INSERT"
    with staging.sql() as sql:
        for statement in (
            "CREATE USER dba",
            "GRANT SUPER ON *.* TO dba",
            "GRANT SELECT ON mysql.tidb TO dba",
            f"GRANT {usual}, UPDATE, REFERENCES, CREATE VIEW ON shop.* TO dba",
            f"GRANT {usual} ON `shop_replaced_%`.* TO dba",
            f"GRANT {usual} ON `shop_dropping_%`.* TO dba",
            "TRUNCATE TABLE shop.orders",  # This one is kept, and the other is dropped.
        ):
            sql.run(statement)
        sql.run(refresh(production, staging, "--tidb-user", "dba")["drop"])
    assert (contents(staging), names(staging)) == (contents(production), 4)
    assert_notes_follow(staging, customer)


def test_an_idle_transaction_is_named_and_delays_the_swap(production, staging):
    ready(production, staging)
    before, line = schemas(staging)[1], map(str, cron_line(production, staging))
    with SqlClient(SqlServer.at(staging.tidb)) as idle:
        ((session,),) = idle.rows("SELECT CONNECTION_ID()")
        idle.rows("BEGIN")
        idle.rows("SELECT * FROM shop.customers")
        command = sys.executable, "-m", "bkctl", *line
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as running:
            try:
                told = next(each for each in running.stderr if "waits for session" in each)
                during = [each for each in schemas(staging)[1] if b"_restoring_" not in each[1]]
            finally:
                idle.rows("ROLLBACK")
            running.stderr.read()
    assert (f"KILL {session}" in told, during, running.returncode) == (True, [*before], 0)


@pytest.mark.parametrize("place", ["staging", "production"])
def test_prepared_statements_survive_and_lock_the_new_tables(production, place, request):
    target = request.getfixturevalue(place)
    customer, drops = ready(production, target), []
    with writing(target, customer) as written, target.sql() as sql:
        for _ in range(3):
            known = len(written)
            drops = refresh(production, target)["drop"].split("; ")
            assert len(written) > known
        sql.run("ALTER TABLE shop.orders ADD INDEX later (customer, id)")
    with target.sql() as sql:
        sql.run("ADMIN CHECK TABLE shop.orders")
        assert sql.number("SELECT COUNT(*) FROM shop.notes") == len(written)
        for statement in filter(None, drops):
            sql.run(statement)
        assert names(target) == 4
        sql.run("DROP TABLE shop.notes")
        sql.run("DELETE FROM shop.orders WHERE customer = %s", customer)
        sql.run("DELETE FROM shop.customers WHERE id = %s", customer)


def test_the_backup_s_own_cluster_keeps_its_later_writes(production):
    saved = sell(production)
    back_up(production)
    expected, later = contents(production), sell(production)
    with production.sql() as sql:
        sql.run(NOTES)
    with reading(production):
        done = refresh(production, production)
    assert contents(production) == expected
    assert sell(production) > later
    assert_notes_follow(production, saved)
    kept = {each["name"]: each["kept_as"] for each in done["tables"]}
    with production.sql() as sql:
        query = f"SELECT COUNT(*) FROM {kept['shop.orders']} WHERE customer IN (%s, %s)"
        assert sql.number(query, saved, later) == 2
        sql.run(done["drop"])
    assert names(production) == 4
