"""Record a TiDB cluster with br backups, a log backup and an accident, and then kill it."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random

from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from examples.make_store import row_key
from tests.integration.cluster import Cluster, Settings
from tests.integration.programs import Release
from tests.integration.record.files import flush, pack, write_json
from tests.integration.sql import Session
from tests.integration.tools import br

ACCIDENT = "UPDATE shop.products SET price = 0"
_DATABASES = ("shop", "crm")
_PRODUCTS = ("keyboard", "monitor", "cable", "laptop", "mouse", "dock")
_SCHEMA = (
    "SET GLOBAL tidb_enable_auto_analyze = OFF, GLOBAL tidb_gc_life_time = '24h'",
    "CREATE DATABASE shop",
    "CREATE DATABASE crm",
    "CREATE TABLE shop.products (id INT PRIMARY KEY, name VARCHAR(20), price DECIMAL(8, 2))",
    """CREATE TABLE shop.customers (id INT PRIMARY KEY, email VARCHAR(60) COLLATE
       utf8mb4_general_ci, balance BIGINT, UNIQUE KEY by_email (email))""",
    """CREATE TABLE shop.orders (id BIGINT PRIMARY KEY, customer INT, product INT,
       status ENUM('new', 'shipped'), note TEXT, KEY by_customer (customer, product))""",
    "SPLIT TABLE shop.orders BY (1000), (2000)",
    "CREATE TABLE shop.payments (id INT PRIMARY KEY, amount INT)",
    *(f"CREATE TABLE {name} (n INT)" for name in ("shop.queue", "shop.drafts", "crm.gone")),
    """CREATE TABLE crm.contacts (name VARCHAR(40), city VARCHAR(40), phone INT,
       PRIMARY KEY (name) CLUSTERED, UNIQUE KEY by_phone (phone), KEY by_city (city),
       KEY by_prefix (city(3)), KEY by_lower ((LOWER(city))))""",
    """CREATE TABLE crm.visits (id INT, year INT, ticket INT, KEY by_id (id),
       UNIQUE KEY by_ticket (ticket) GLOBAL) PARTITION BY RANGE (year)
       (PARTITION p0 VALUES LESS THAN (2020), PARTITION p1 VALUES LESS THAN (MAXVALUE))""",
    """CREATE TABLE crm.kinds (id INT PRIMARY KEY, u BIGINT UNSIGNED, f FLOAT, d DOUBLE,
       n DECIMAL(30, 10), day DATE, moment DATETIME(6), stamp TIMESTAMP(3) NULL, span TIME(2),
       y YEAR, bits BIT(12), one ENUM('a', 'b'), some SET('x', 'y'), note TEXT, body BLOB,
       tags JSON)""",
)


class _Cluster(Cluster):
    """A cluster without a Region for each system table."""

    def _tidb_config(self) -> str:
        return "split-table = false\n" + super()._tidb_config()


def _load(sql: Session) -> None:
    rng = Random(1)
    for statement in _SCHEMA:
        sql.run(statement)
    prices = ("49.90", "229.00", "7.50", "1199.00", "24.90", "139.00")
    sql.insert("shop.products", list(zip(range(1, 7), _PRODUCTS, prices, strict=True)))
    sql.insert("shop.customers", [(n, f"User{n}@example.com", 1000) for n in range(1, 301)])
    notes = [None] * 8 + ["a gift", "Please leave the parcel at the door. " * 10]
    orders = [
        (n, rng.randint(1, 300), rng.randint(1, 6), "new", rng.choice(notes))
        for n in range(1, 3001)
    ]
    sql.insert("shop.orders", orders)
    for name in ("shop.queue", "shop.drafts", "crm.gone"):
        sql.insert(name, [(n,) for n in range(10)])
    cities = ("Lisbon", "Zürich", "Nairobi", "北京", "Lima")
    sql.insert("crm.contacts", [(f"Contact {n}", rng.choice(cities), 5000 + n) for n in range(60)])
    sql.insert("crm.visits", [(n, rng.randrange(2015, 2025), 7 * n) for n in range(100)])
    numbers = (2**64 - 1, 1.5, -2.25e-7, "-12345678901234567890.0123456789")
    times = ("2024-02-29", "2024-02-29 23:59:59.000001", "2001-02-03 04:05:06.789", "-838:00:00.5")
    texts = ("b", "x,y", "a \"b\", 'c'\\\n😀", rng.randbytes(400), json.dumps({"n": [1, "é", 1.5]}))
    sql.insert("crm.kinds", [(1, *numbers, *times, 2155, 0xABC, *texts), (2, *[None] * 15)])


def _shown(value: bytes | None) -> object:
    """Return a value as JSON: null, text, or the hexadecimal digits of other bytes."""
    try:
        return None if value is None else value.decode()
    except UnicodeDecodeError:
        return {"hex": value.hex()}


def _read_table(sql: Session, database: str, name: str) -> dict[str, object]:
    table = f"{database}.{name}"
    query = "SELECT tidb_table_id FROM information_schema.tables"
    query += " WHERE table_schema = %s AND table_name = %s"
    return {
        "table_id": sql.number(query, database, name),
        "columns": [column[0].decode() for column in sql.run(f"SHOW COLUMNS FROM {table}")],
        "rows": [list(map(_shown, row)) for row in sql.run(f"SELECT * FROM {table} ORDER BY 1")],
    }


class _History:
    """The only writer of a cluster, which notes what SQL returns at named moments."""

    def __init__(self, cluster: Cluster, sql: Session) -> None:
        self.cluster, self.sql = cluster, sql
        self.backups = cluster.home / "backups"
        self.moments: list[dict] = []

    def moment(self, label: str, *statements: str) -> int:
        """Run routine updates and `statements`, record all rows, and return their timestamp."""
        sql, turn = self.sql, len(self.moments)
        sql.run(f"SET tidb_enable_async_commit = {turn % 2}, tidb_enable_1pc = {turn % 2}")
        sql.run(f"UPDATE shop.orders SET status = 'shipped' WHERE id % 50 = {turn}")
        sql.run(f"UPDATE shop.customers SET balance = balance - id WHERE id % 20 = {turn}")
        sql.run(f"UPDATE crm.visits SET year = 4039 - year WHERE id % 20 = {turn}")
        for statement in statements:
            sql.run(statement)
        tables = {
            f"{database}.{name}": _read_table(sql, database, name)
            for database in _DATABASES
            for name in sql.table_names(database)
        }
        self.moments.append({"label": label, "ts": sql.tso(), "tables": tables})
        return self.moments[-1]["ts"]

    def back_up(self, name: str, ts: int, *words: object) -> None:
        br(self.cluster, "backup", *words, "--backupts", ts, "-s", self.backups / name)

    def wait_for_log(self) -> None:
        """Wait until the log backup's checkpoint has passed the last moment."""

        def has_passed() -> bool:
            files = self.backups.glob("log/v1/global_checkpoint/*.ts")
            stored = (int.from_bytes(file.read_bytes(), "little") for file in files)
            return max(stored, default=0) > self.moments[-1]["ts"]

        self.cluster.wait_for("the log's checkpoint", has_passed)


def _begin(sql: Session, statement: str) -> int:
    """Run a statement in a transaction that stays open, and return its start timestamp."""
    sql.run("BEGIN")
    sql.run(statement)
    return sql.number("SELECT @@tidb_current_ts")


def _write_history(history: _History, key_file: Path) -> dict[str, int]:
    """Run DDL and the accident between br's backups; return two transactions' start timestamps."""
    cluster, sql = history.cluster, history.sql
    br(cluster, "log", "start", "--task-name", "shop", "-s", history.backups / "log")
    history.moment("log_start")
    with cluster.sql() as other:
        slow = _begin(other, "INSERT INTO shop.payments VALUES (1, 100)")
        base = history.moment("full")
        other.run("COMMIT")
    history.back_up("full", base, "full")
    history.moment(
        "after_rename",
        "TRUNCATE TABLE shop.queue",
        "INSERT INTO shop.queue VALUES (11), (12)",
        "RENAME TABLE shop.drafts TO crm.notes",
    )
    for database in _DATABASES:
        history.back_up(database, base, "db", "--db", database)
    history.moment(
        "after_split_and_index",
        "SPLIT TABLE shop.customers BY (150)",
        "ALTER TABLE shop.customers ADD INDEX by_balance (balance)",
    )
    later = history.moment(
        "after_delete",
        "DROP TABLE crm.gone",
        "ALTER TABLE crm.contacts ADD COLUMN stars INT DEFAULT 3",
        "CREATE TABLE shop.coupons (code CHAR(8) PRIMARY KEY)",
        "INSERT INTO shop.coupons VALUES ('SPRING'), ('WELCOME')",
        "DELETE FROM shop.orders WHERE id <= 5",
    )
    for database in _DATABASES:
        history.back_up(f"{database}-inc", later, "db", "--db", database, "--lastbackupts", base)
    history.back_up("later", later, "full")
    key = "--crypter.method", "aes256-ctr", "--crypter.key-file", key_file
    history.back_up("encrypted", history.moment("before_accident"), "full", *key)
    accident = _begin(sql, ACCIDENT)
    sql.run("COMMIT")
    history.moment("end", "UPDATE shop.products SET name = 'USB cable' WHERE id = 3")
    history.wait_for_log()
    return {"slow_txn": slow, "accident_txn": accident}


def record(home: Path, out: Path) -> None:
    (out / "backup.key").write_text(Random(1).randbytes(32).hex() + "\n")
    with _Cluster(home, Release(), Settings(stores=3)) as cluster:
        cluster.start()
        with cluster.sql() as sql, PdClient(cluster.pd) as pd:
            _load(sql)
            flush(pd)
            history = _History(cluster, sql)
            truth = _write_history(history, out / "backup.key")
            br(cluster, "log", "stop", "--task-name", "shop")
            flush(pd)
            history.moment("killed")
            killed = history.moments[-1]
            # A client dies between the two phases of a commit, and leaves its locks.
            orders = killed["tables"]["shop.orders"]["table_id"]
            deletes = [(row_key(orders, n), None) for n in (500, 1500, 2500)]
            Transaction(StoreClient(pd), pd.tso(), deletes, 1).prewrite()
            for n in range(2, 101):
                sql.insert("shop.payments", [(n, 100 * n)])
                killed["tables"]["shop.payments"]["rows"].append([str(n), str(100 * n)])
            killed["ts"] = pd.tso()
            cluster.kill()
    pack(out / "stores.tar.zst", cluster.stores)
    pack(out / "backups.tar.zst", sorted(history.backups.iterdir()))
    write_json(out / "tables.json.zst", {"moments": history.moments})
    moments = {each["label"]: each["ts"] for each in history.moments}
    write_json(out / "truth.json", truth | {"moments": moments})
