"""After the manual's rescue and after `restore --tidb`, 2,000 tables keep their rows and take more.

TiDB does not split a Region off for each table, which would overload a small machine. The tests
run in this order. To debug them, lower `_TABLES` to 50.
"""

import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.docs.blocks import find_command
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.sql import assert_same_rows
from tests.support.integration.control_machine import ControlMachine

pytestmark = pytest.mark.cluster

_TABLES, _ROWS, _CONNECTIONS = 2000, 6, 64
_WATCHED_SECONDS = 300
_SECONDS_TO_EXPIRY = 180
_SETTINGS = Settings(defaults=True, tidb="split-table = false")

_DOCTOR = find_command("README.md", "doctor --topology")
_RESCUE = find_command("docs/rescue.md", "restore latest --storage ./last --pd")

_COLUMNS = (
    "label VARCHAR(20) NOT NULL, owner BIGINT, price DECIMAL(10, 2), weight DOUBLE, note TEXT,"
    " state ENUM('open', 'paid') DEFAULT 'open', tags JSON, born DATE, expires DATETIME,"
    " KEY (owner)"
)
_SERIAL = "id BIGINT PRIMARY KEY AUTO_INCREMENT"
_DEFINITIONS = {
    "plain": f"({_SERIAL}, {_COLUMNS})",
    "sharded": f"(id BIGINT, {_COLUMNS})",
    "sharded_serial": f"(id BIGINT PRIMARY KEY NONCLUSTERED AUTO_INCREMENT, {_COLUMNS})",
    "random": f"(id BIGINT PRIMARY KEY AUTO_RANDOM, {_COLUMNS})",
    "uncached": f"({_SERIAL}, {_COLUMNS}) AUTO_ID_CACHE = 1",
    "parted": f"({_SERIAL}, {_COLUMNS}) PARTITION BY HASH (id) PARTITIONS 3",
    "ttl": f"({_SERIAL}, {_COLUMNS}) TTL = expires + INTERVAL 1 SECOND TTL_JOB_INTERVAL = '1m'",
    "child": f"({_SERIAL}, {_COLUMNS}, FOREIGN KEY (owner) REFERENCES shop.t0000_plain (id))",
}
_SPECIAL = ["sharded", "sharded_serial", "random", "uncached", "parted", "ttl"]
_NEW = b"new"


def kind_of(number):
    """Return a table's kind: each special one for every 30th table, and a few children."""
    if number % 200 == 20:
        return "child"
    return dict(enumerate(_SPECIAL, 1)).get(number % 30, "plain")


_KINDS = {f"t{number:04}_{kind_of(number)}": kind_of(number) for number in range(_TABLES)}
_EXPIRING = [name for name, kind in _KINDS.items() if kind == "ttl"]


@contextmanager
def timed(step):
    started = time.monotonic()
    yield
    print(f"measured: {time.monotonic() - started:.0f} s: {step}")


def for_each(cluster, names, action):
    """Return the result of `action(sql, name)` for each table, using several connections."""

    def work(share):
        with cluster.sql() as sql:
            return {name: action(sql, name) for name in share}

    shares = [list(names)[first::_CONNECTIONS] for first in range(_CONNECTIONS)]
    with ThreadPoolExecutor(_CONNECTIONS) as pool:
        return {name: each for done in pool.map(work, shares) for name, each in done.items()}


def create(sql, name):
    sql.run(f"SET tidb_shard_row_id_bits = {4 if _KINDS[name].startswith('sharded') else 0}")
    sql.run(f"CREATE TABLE shop.{name} {_DEFINITIONS[_KINDS[name]]}")


def fill(sql, name):
    rows = ", ".join(
        f"('row {n}', 1, {n}.25, {n}e-3, '{name * 10 * n}', '[{n}]', '2020-01-0{n + 1}')"
        for n in range(_ROWS)
    )
    sql.run(
        f"INSERT INTO shop.{name} (label, owner, price, weight, note, tags, born) VALUES {rows}"
    )


def rows_of(cluster, database, names=_KINDS):
    return for_each(
        cluster, names, lambda sql, name: Counter(sql.run(f"SELECT * FROM {database}.{name}"))
    )


def let_rows_expire(cluster):
    """Have half of each TTL table's rows expire soon, and return a time when they have."""
    expiry = int(time.time()) + _SECONDS_TO_EXPIRY
    change = f"SET expires = FROM_UNIXTIME({expiry}) ORDER BY id LIMIT {_ROWS // 2}"
    for_each(cluster, _EXPIRING, lambda sql, name: sql.run(f"UPDATE shop.{name} {change}"))
    return expiry + 2


class Restored:
    """A database that a restore has just made available, with the command's output."""

    def __init__(self, cluster, database, truth, done):
        self.cluster, self.database, self.truth, self.done = cluster, database, truth, done
        self._since = time.monotonic()

    def assert_verified_without_warnings(self):
        assert re.search(r"[1-9][\d,]* key-value pairs.*matching the backup", self.done.stdout)
        assert "warning" not in self.done.stderr.lower()

    def insert_into_each_table(self):
        insert = f"INSERT INTO {self.database}.{{}} (label, owner) VALUES ('{_NEW.decode()}', 1)"
        with timed(f"an INSERT into each table of {self.database}"):
            for_each(self.cluster, _KINDS, lambda sql, name: sql.run(insert.format(name)))

    def assert_all_rows_stay(self):
        """Assert that each table has the source's rows and the new one after five minutes."""
        self.cluster.wait_for(
            "five minutes to pass", lambda: time.monotonic() > self._since + _WATCHED_SECONDS
        )
        with self.cluster.sql() as sql:
            assert sorted(sql.table_names(self.database)) == sorted(_KINDS)
        for name, rows in rows_of(self.cluster, self.database).items():
            new = Counter(row for row in rows.elements() if row[1] == _NEW)
            assert new.total() == 1, name
            assert_same_rows(name, rows - new, self.truth[name])

    def turn_ttl_on(self, name):
        """Run the saved statement for one table, and wait until TiDB deletes its expired rows."""
        saved = Path(re.search(r"/\S*after-restore\S*\.sql", self.done.stdout)[0]).read_text()
        statements = [line for line in saved.splitlines() if "TTL_ENABLE" in line]
        assert sorted(re.search(r"`\.`(\w+)`", each)[1] for each in statements) == _EXPIRING
        (statement,) = (each for each in statements if name in each)
        count = f"SELECT COUNT(*), COUNT(expires) FROM {self.database}.{name}"
        with self.cluster.sql() as sql, timed(f"TiDB's TTL job in {self.database}"):
            assert sql.run(count) == [(b"%d" % (_ROWS + 1), b"%d" % (_ROWS // 2))]
            # Another table's job that the kill interrupted can hold the only slot of one store.
            sql.run("SET GLOBAL tidb_ttl_running_tasks = 256")
            sql.run(statement)
            left = [(b"%d" % (_ROWS // 2 + 1), b"0")]
            self.cluster.wait_for("the TTL job", lambda: sql.run(count) == left)


@pytest.fixture(scope="module")
def dead(release, tmp_path_factory):
    """The control machine of a killed cluster whose TTL rows have expired since, and all rows."""
    if release.version < (8, 4):
        pytest.skip("needs tidb_shard_row_id_bits of TiDB 8.4")
    with Cluster(tmp_path_factory.mktemp("old"), release, _SETTINGS) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("CREATE DATABASE shop")
        parent, *others = _KINDS
        with timed("creating the tables"):
            for names in ([parent], others):
                for_each(cluster, names, create)
        with timed("filling the tables"):
            for names in ([parent], others):
                for_each(cluster, names, fill)
        truth = rows_of(cluster, "shop")
        with hosts_of(cluster, names_pd=True) as (hosts, _):
            user = ControlMachine(cluster, hosts)
            user.patience = 3 * 3600
            user.run("bkctl ranges --topology prod --ssh-accept-new")
            expired = let_rows_expire(cluster)
            truth |= rows_of(cluster, "shop", _EXPIRING)
            cluster.kill()
            assert {rows.total() for rows in truth.values()} == {_ROWS}
            yield user, truth, expired


@pytest.fixture(scope="module")
def rescued(dead, release, tmp_path_factory):
    user, truth, expired = dead
    with timed("the doctor"):
        advice = user.run(_DOCTOR).stdout.splitlines()[-1]
    with timed("the backup"):
        user.run(advice)
    with Cluster(tmp_path_factory.mktemp("new"), release, _SETTINGS) as cluster:
        cluster.start(tidb=False)
        cluster.wait_for("the rows to expire", lambda: time.time() > expired)
        with timed("restore --pd"):
            done = user.run(_RESCUE.replace("10.0.0.1:2379", cluster.pd))
        cluster.start()
        yield Restored(cluster, "shop", truth, done)


@pytest.fixture(scope="module")
def copying(dead, rescued):
    """A future of the same tables under another database name, restored through TiDB."""
    user, truth, _ = dead
    cluster = rescued.cluster

    def restore():
        command = _RESCUE.replace("10.0.0.1:2379", cluster.pd)
        with timed("restore --tidb"):
            done = user.run(f"{command} --tidb {cluster.tidb} --rename shop=copy")
        return Restored(cluster, "copy", truth, done)

    with ThreadPoolExecutor(1) as pool:
        yield pool.submit(restore)


def test_the_rescue_is_verified_and_prints_no_warning(rescued):
    rescued.assert_verified_without_warnings()


def test_each_rescued_table_accepts_a_row(rescued):
    rescued.insert_into_each_table()


@pytest.mark.usefixtures("copying")
def test_each_rescued_table_has_its_rows_five_minutes_later(rescued):
    rescued.assert_all_rows_stay()


def test_tidb_deletes_rescued_rows_once_ttl_is_on(rescued):
    rescued.turn_ttl_on(_EXPIRING[0])


def test_the_restore_through_tidb_is_verified_and_prints_no_warning(copying):
    copying.result().assert_verified_without_warnings()


def test_each_restored_table_accepts_a_row(copying):
    copying.result().insert_into_each_table()


def test_each_restored_table_has_its_rows_five_minutes_later(copying):
    copying.result().assert_all_rows_stay()


def test_tidb_deletes_restored_rows_once_ttl_is_on(copying):
    copying.result().turn_ttl_on(_EXPIRING[0])
