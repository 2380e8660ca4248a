"""Create and change the test database, with SQL that TiDB 6.5 and later accept."""

from __future__ import annotations

import json
import random
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pymysql

from tests.integration.cluster import Cluster
from tests.integration.sql import Row, Session

ACCOUNTS = 1000
OPENING_BALANCE = 1000

_SCHEMA = (
    "CREATE DATABASE shop",
    "USE shop",
    """CREATE TABLE accounts (id INT PRIMARY KEY, email VARCHAR(60) COLLATE utf8mb4_general_ci,
       balance BIGINT NOT NULL, UNIQUE KEY (email), KEY (balance))""",
    "CREATE TABLE ledger (id BIGINT, payer INT, payee INT, amount INT, KEY (payer))",
    """CREATE TABLE documents (name VARCHAR(40) COLLATE utf8mb4_unicode_ci, body MEDIUMBLOB,
       tags JSON, PRIMARY KEY (name) CLUSTERED)""",
    """CREATE TABLE orders (id BIGINT AUTO_INCREMENT, year INT, price DECIMAL(12, 2),
       doubled DECIMAL(13, 2) AS (price * 2) VIRTUAL, PRIMARY KEY (id, year) NONCLUSTERED,
       KEY (doubled)) PARTITION BY RANGE (year)
       (PARTITION p0 VALUES LESS THAN (2020), PARTITION p1 VALUES LESS THAN (MAXVALUE))""",
    """CREATE TABLE kinds (id BIGINT AUTO_RANDOM PRIMARY KEY, u BIGINT UNSIGNED, d DOUBLE, day DATE,
       moment DATETIME(6), stamp TIMESTAMP(3) NULL, span TIME(2), y YEAR, bits BIT(12),
       one ENUM('a', 'b'), some SET('x', 'y'), note TEXT)""",
    """CREATE TABLE tickets (id INT AUTO_INCREMENT, note VARCHAR(20), PRIMARY KEY (id) CLUSTERED)
       AUTO_ID_CACHE 1""",
    """CREATE TABLE visits (id INT AUTO_INCREMENT, note VARCHAR(20), PRIMARY KEY (id) NONCLUSTERED)
       AUTO_ID_CACHE 1""",
    "CREATE SEQUENCE numbers CACHE 10",
    "CREATE VIEW rich AS SELECT id FROM shop.accounts WHERE balance > 1000",
    "CREATE USER reader IDENTIFIED BY 'secret'",
)
_ids = count(1)


def prepare(cluster: Cluster) -> None:
    """Start a new cluster, and load the database."""
    cluster.start()
    with cluster.sql() as sql:
        sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
        # The tests read old timestamps, and run GC themselves.
        sql.run("SET GLOBAL tidb_gc_life_time = '24h'")
        for statement in _SCHEMA:
            sql.run(statement)
        accounts = [(id, f"User{id}@example.com", OPENING_BALANCE) for id in range(ACCOUNTS)]
        sql.insert("accounts", accounts)
        sql.run("SELECT NEXTVAL(numbers)")
        _insert_rows(sql, 300)
        # TiDB's GC worker stores a first safe point, without which `tidb_snapshot` is refused.
        query = "SELECT 1 FROM mysql.tidb WHERE variable_name = 'tikv_gc_safe_point'"
        cluster.wait_for("TiDB's first GC safe point", lambda: sql.run(query))


def _insert_rows(sql: Session, size: int) -> None:
    rng = random.Random(next(_ids))
    sizes = (10, 300, 3000, 60_000)  # in the write CF, in the default CF, and in blob files
    documents = [
        (f"Döc {next(_ids)}", rng.randbytes(rng.choice(sizes)), json.dumps({"n": [n, "é", 1.5]}))
        for n in range(size)
    ]
    sql.insert("shop.documents", documents)
    orders = [(rng.randrange(2015, 2025), rng.randrange(10**6) / 100) for _ in range(5 * size)]
    sql.insert("shop.orders (year, price)", orders)
    for table in ("tickets", "visits"):
        sql.insert(f"shop.{table} (note)", [(f"note {n}",) for n in range(size)])
    times = ("2024-02-29", "2024-02-29 23:59:59.000001", "2001-02-03 04:05:06.789", "-838:00:00.5")
    kinds = [(2**64 - 1, rng.random(), *times, 2155, 0xABC, "b", "x,y", "a \"b\", 'c'\\\n\0😀")]
    columns = "u, d, day, moment, stamp, span, y, bits, one, some, note"
    sql.insert(f"shop.kinds ({columns})", [*kinds, (None,) * 11])


def change_rows(sql: Session) -> None:
    """Insert, update and delete rows, and roll a transaction back."""
    _insert_rows(sql, 40)
    share = next(_ids) % 7
    sql.run(f"UPDATE shop.orders SET price = price + 1, year = 4039 - year WHERE id % 7 = {share}")
    sql.run(f"UPDATE shop.documents SET body = REVERSE(body) WHERE CRC32(name) % 7 = {share}")
    sql.run("DELETE FROM shop.documents ORDER BY name LIMIT 20")
    sql.run("DELETE FROM shop.orders ORDER BY id LIMIT 100")
    for statement in ("BEGIN PESSIMISTIC", "DELETE FROM shop.tickets", "ROLLBACK"):
        sql.run(statement)


def change_schema(sql: Session) -> None:
    """Run DDL that ingests an index, changes the row layout and replaces IDs."""
    n = next(_ids)
    sql.run(f"ALTER TABLE shop.tickets ADD COLUMN c{n} INT DEFAULT {n}")
    sql.run(f"ALTER TABLE shop.tickets ADD INDEX i{n} (note, c{n})")
    sql.run("ALTER TABLE shop.orders TRUNCATE PARTITION p0")
    sql.run(f"CREATE TABLE shop.draft{n} (id INT PRIMARY KEY)")
    sql.run(f"INSERT INTO shop.draft{n} VALUES (1), (2)")
    sql.run(f"RENAME TABLE shop.draft{n} TO shop.final{n}")


@contextmanager
def changing_schemas(cluster: Cluster) -> Iterator[Counter[str]]:
    """Import, index, truncate and drop tables all the time; yield the counts of the statements."""
    stop, done, rows = threading.Event(), Counter(), cluster.home / "rows.csv"
    rows.write_text("".join(f"{n},{n % 97},{n:0300}\n" for n in range(2000)))
    statements = (
        "CREATE TABLE {0} (id INT PRIMARY KEY, n INT, note TEXT)",
        f"IMPORT INTO {{0}} FROM '{rows}' WITH thread = 1",
        "ALTER TABLE {0} ADD INDEX n (n)",
        "CREATE TABLE {0}p (id INT KEY, n INT, note TEXT) PARTITION BY HASH (id) PARTITIONS 2",
        "INSERT INTO {0}p SELECT * FROM {0} WHERE id % 9 = 0",
        "ALTER TABLE {0}p TRUNCATE PARTITION p0",
        "ALTER TABLE {0}p ADD PARTITION PARTITIONS 1",
        "ALTER TABLE {0} DROP INDEX n",
        "TRUNCATE TABLE {0}",
        "DROP TABLE IF EXISTS {0}, {0}p",
    )

    def run() -> None:
        for number in count():
            for statement in statements:
                if stop.wait(2):
                    return
                # A fault can fail a statement, and TiDB 6.5 lacks some.
                with suppress(pymysql.MySQLError), cluster.sql() as sql:
                    sql.run(statement.format(f"test.t{number}"))
                    done[" ".join(statement.split()[:5])[:35]] += 1

    with ThreadPoolExecutor() as pool:
        running = pool.submit(run)
        try:
            yield done
        finally:
            stop.set()
        running.result()


def assert_accepts_new_rows(sql: Session, database: str) -> None:
    """Assert that the ID counters continue after the restored rows."""
    columns = {"orders": "year", "tickets": "note", "visits": "note", "kinds": "y", "ledger": "id"}
    for name, column in columns.items():
        table = f"{database}.{name}"
        # A row ID that is allocated again would replace a row without an error.
        count_rows = f"SELECT COUNT(*) FROM {table} USE INDEX ()"
        rows = sql.number(count_rows)
        sql.run(f"INSERT INTO {table} ({column}) VALUES (2024)")
        assert sql.number(count_rows) == rows + 1, table
        if name != "ledger":
            assert sql.number(f"SELECT COUNT(*) FROM {table} WHERE id = LAST_INSERT_ID()") == 1
    assert sql.number(f"SELECT NEXTVAL({database}.numbers)") > 1


class Transfers:
    """A context manager that moves money between accounts, with each commit protocol in turn.

    `acknowledged` has the ledger IDs of the transactions that TiDB reported as committed.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.acknowledged: list[int] = []
        self._cluster = cluster
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._error: pymysql.MySQLError | None = None
        self._may_fail = False

    def __enter__(self) -> Transfers:
        self._thread.start()
        self.wait_for_commits()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        self._thread.join()
        assert self._may_fail or self._error is None, self._error

    def wait_for_commits(self) -> None:
        goal = len(self.acknowledged) + 8
        self._cluster.wait_for("transfers", lambda: len(self.acknowledged) >= goal or self._error)
        assert self._error is None, self._error

    def kill_cluster(self, names=None) -> None:
        """Kill servers (all by default) in the middle of the transfers."""
        self._may_fail = True
        self._cluster.kill(names)

    def _run(self) -> None:
        rng = random.Random(next(_ids))
        try:
            with self._cluster.sql() as sql:
                while not self._stop.wait(0.05):
                    self._transfer(sql, rng)
        except pymysql.MySQLError as e:
            self._error = e

    def _transfer(self, sql: Session, rng: random.Random) -> None:
        id, amount = next(_ids), rng.randrange(1, 50)
        payer, payee = rng.sample(range(ACCOUNTS), 2)
        sql.run(f"SET tidb_enable_async_commit = {rng.randrange(2)}")
        sql.run(rng.choice(("BEGIN PESSIMISTIC", "BEGIN OPTIMISTIC")))
        sql.run(f"UPDATE shop.accounts SET balance = balance - {amount} WHERE id = {payer}")
        sql.run(f"UPDATE shop.accounts SET balance = balance + {amount} WHERE id = {payee}")
        sql.insert("shop.ledger", [(id, payer, payee, amount)])
        sql.run("COMMIT")
        self.acknowledged.append(id)


def assert_has_transfers(tables: dict[str, Counter[Row]], acknowledged: list[int]) -> None:
    """Assert that the tables have each acknowledged transfer, and no transfer in part."""
    ledger = [tuple(map(int, row)) for row in tables["ledger"].elements()]
    assert {row[0] for row in ledger} >= set(acknowledged)
    balances = dict.fromkeys(range(ACCOUNTS), OPENING_BALANCE)
    for _, payer, payee, amount in ledger:
        balances[payer] -= amount
        balances[payee] += amount
    assert {int(row[0]): int(row[2]) for row in tables["accounts"]} == balances
