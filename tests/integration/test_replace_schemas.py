"""Run the statements of `restore --replace` on a real TiDB. This needs no TiKV.

The fake cluster gets a copy of TiDB's schemas after each statement, and receives the restored rows,
so the new tables are empty in TiDB.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from bkctl.clients.sql import SqlClient, SqlServer, StatementRejectedError
from bkctl.errors import ClusterError
from bkctl.restore.tidb.objects.publish_tables import enforces_foreign_keys
from bkctl.restore.tidb.session import RestoreSession
from examples.tikv_store import TikvStore
from tests.corpus.unistore import copy_commits, new_commits, unistore
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.inline_execution import at_once
from tests.support.take_backup import backup

__all__ = ["at_once"]

pytestmark = pytest.mark.usefixtures("at_once")

LONG = "l" * 63
BACKED_UP = (
    "CREATE SEQUENCE numbers NOCACHE",
    "CREATE TABLE a (id INT PRIMARY KEY AUTO_INCREMENT, n INT, CONSTRAINT positive CHECK (n > 0))",
    """CREATE TABLE c (id INT PRIMARY KEY, up INT, KEY (up),
       CONSTRAINT k FOREIGN KEY (up) REFERENCES c (id))""",
    """CREATE TABLE b (id INT PRIMARY KEY DEFAULT NEXTVAL(shop.numbers), a INT, c INT,
       KEY (a), KEY (c),
       CONSTRAINT to_a FOREIGN KEY (a) REFERENCES a (id) ON DELETE CASCADE,
       CONSTRAINT to_c FOREIGN KEY (c) REFERENCES c (id))""",
    f"CREATE TABLE {LONG}1 (id TINYINT PRIMARY KEY AUTO_INCREMENT, at DATE)"
    " TTL = at + INTERVAL 1 DAY",
    f"CREATE TABLE {LONG}2 (id BIGINT PRIMARY KEY AUTO_RANDOM) PARTITION BY HASH (id) PARTITIONS 2",
    "CREATE VIEW v AS SELECT a.id FROM a JOIN b ON b.a = a.id",
    "DO NEXTVAL(numbers), NEXTVAL(numbers)",
)
LIVE = (
    "CREATE TABLE live (id INT PRIMARY KEY, CONSTRAINT fk FOREIGN KEY (id) REFERENCES a (id)"
    " ON DELETE CASCADE)",
    "ALTER SEQUENCE numbers INCREMENT BY 5 RESTART WITH 1",
    f"INSERT INTO {LONG}1 VALUES (), ()",
    "INSERT INTO a (n) VALUES (1)",
)
CHANGES = "CREATE", "ALTER", "DROP", "RENAME"


class Site:
    def __init__(self, home, address, sql, cluster):
        self.home, self.address, self.sql, self.cluster = home, address, sql, cluster

    def mirror(self):
        for key, value, *_ in new_commits(self.home / "tidb" / "data", self.home / "mirrored"):
            if key.startswith(b"mDB") and value:
                self.cluster.commit(key, self.cluster.now(), self.cluster.now(), value)
            elif key.startswith(b"mDB"):
                self.cluster.delete(key)

    def replace(self, source, *options):
        self.mirror()
        target = "--pd", self.cluster.pd_address, "--tidb", self.address, "--filter", "shop.*"
        storage = self.home / source / "backups"
        return bkctl("restore", "--storage", storage, *target, "--replace", "--keep-ttl", *options)

    def ids(self):
        query = "SELECT table_name, tidb_table_id FROM information_schema.tables"
        return dict(self.sql.rows(f"{query} WHERE table_schema = 'shop'"))

    def definitions(self):
        shown = {name: self.sql.rows(f"SHOW CREATE TABLE {name}")[0][1] for name in self.ids()}
        counters = r" AUTO_INCREMENT=\d+| /\*T!\[auto_rand_base.*?\*/"
        return {name: re.sub(counters, "", each) for name, each in shown.items()}


@pytest.fixture
def site(release, tmp_path, monkeypatch):
    with (
        unistore(release, tmp_path / "tidb", "split-table = false") as address,
        SqlClient(SqlServer.at(address)) as sql,
    ):
        if sql.rows("SHOW GLOBAL VARIABLES LIKE 'tidb_enable_check_constraint'"):
            sql.rows("SET GLOBAL tidb_enable_check_constraint = ON")
        for each in ("SET foreign_key_checks = 1", "CREATE DATABASE shop", "USE shop", *BACKED_UP):
            sql.rows(each)
        with sql.transaction() as transaction:
            end_ts = int(transaction.rows("SELECT @@tidb_current_ts")[0][0])
        for source, cluster_id in (("own", CLUSTER_ID), ("other", 77)):
            (store := tmp_path / source / "store").parent.mkdir()
            copy_commits(tmp_path / "tidb" / "data", store, cluster_id)
            backup(store, tmp_path / source / "backups", end_ts=end_ts)
        for each in ("DROP DATABASE shop", "CREATE DATABASE shop", "USE shop", *BACKED_UP):
            sql.rows(each)
        TikvStore(tmp_path / "cluster" / "store-1", cluster_id=CLUSTER_ID).close()
        with Cluster(tmp_path / "cluster", stores=1) as cluster:
            site, rows = Site(tmp_path, address, sql, cluster), RestoreSession.rows
            site.expected = site.definitions()
            for each in LIVE:
                sql.rows(each)
            site.expected["live"] = site.definitions()["live"]

            def mirrored(session, statement, *values):
                found = rows(session, statement, *values)
                if statement.startswith(CHANGES):
                    site.mirror()
                    site.after(statement)
                return found

            site.after = lambda statement: None
            monkeypatch.setattr(RestoreSession, "rows", mirrored)
            monkeypatch.setattr("bkctl.restore.tidb.run.set_statistics", lambda *arguments: None)
            yield site


def assert_enforced(site):
    """Check that TiDB's cached schema has the keys too."""
    if enforces_foreign_keys(site.sql):
        sql = site.sql
        for each in ("a VALUES (7, 1)", "b (a) VALUES (7)", "live VALUES (7)"):
            sql.rows(f"INSERT INTO {each}")
        with pytest.raises(StatementRejectedError, match="foreign key constraint fails"):
            sql.rows("INSERT INTO live VALUES (1)")
        sql.rows("DELETE FROM a")
        assert sql.rows("SELECT id FROM b UNION SELECT id FROM live") == ()


def test_a_refresh_is_resumed_after_each_statement_while_the_application_reads(site):
    site.sql.rows(re.search(r"DROP DATABASE .*", site.replace("other").stdout)[0])
    site.sql.rows("ALTER SEQUENCE numbers INCREMENT BY 5 RESTART WITH 1")
    before, seen, ended = site.ids(), set(), Event()

    def fail_once(statement):
        if not statement.startswith("CREATE TABLE") and statement not in seen:
            seen.add(statement)
            raise ClusterError("interrupted")

    def read():
        with SqlClient(SqlServer.at(site.address)) as sql:
            while not ended.wait(0.02):
                sql.rows("SELECT 1 FROM shop.v, shop.c, shop.live")

    site.after = fail_once
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(read)
        try:
            done = site.replace("other")
            while "interrupted" in done.stderr:
                done = site.replace("other", "--resume")
                assert "loaded again" not in done.stderr
        finally:
            ended.set()
        reading.result()
    assert not site.sql.rows("SHOW DATABASES LIKE 'shop_%'")
    print(*seen, done.stdout, sep="\n")
    assert (done.code, "warning" in done.stderr) == (0, False), done.stderr
    assert site.definitions() == site.expected
    assert {name for name, _ in site.ids().items() & before.items()} == {"numbers", "live"}
    assert site.sql.rows("SELECT NEXTVAL(numbers)") == ((3,),)
    assert_enforced(site)


def test_the_backup_s_own_cluster_keeps_the_old_rows_and_reuses_no_id(site):
    before, sql = site.ids(), site.sql
    sql.rows("ALTER TABLE c CACHE")
    print(site.replace("own", "--dry-run").stdout)
    done = site.replace("own")
    print(done.stdout)
    assert (done.code, "warning" in done.stderr) == (0, False), done.stderr
    assert_enforced(site)
    assert sql.rows(f"SELECT id FROM shop_replaced_{before[f'{LONG}2']}.a") == ((1,),)
    for table, last in (("a", 7), (f"{LONG}1", 2)):
        sql.rows(f"INSERT INTO {table} VALUES ()")
        assert sql.rows(f"SELECT id > {last} FROM {table}") == ((1,),)
    sql.rows(re.search(r"DROP DATABASE .*", done.stdout)[0])
    assert site.ids().keys() == before.keys()
