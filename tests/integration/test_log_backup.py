"""A backup plus br's log gives the rows that SQL saw, and those that `br restore point` gives.

The tests share one target cluster. They can run alone, or in this order.
"""

import os
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.sql import Session, Truth
from tests.integration.tools import assert_exports, bkctl, br, log_checkpoint, run_bkctl
from tests.integration.workload import Transfers, assert_accepts_new_rows

pytestmark = pytest.mark.cluster

_PARTITIONS = "PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (100))"
_BEFORE_BASE = (
    "CREATE DATABASE other",
    "CREATE TABLE other.outside (id INT PRIMARY KEY)",
    "CREATE TABLE other.imported (id INT PRIMARY KEY)",
    "INSERT INTO other.outside VALUES (1), (2)",
    f"CREATE TABLE shop.parts (id INT PRIMARY KEY) {_PARTITIONS}",
    "INSERT INTO shop.parts VALUES (3)",
    "CREATE TABLE shop.emptied (id INT PRIMARY KEY)",
    "INSERT INTO shop.emptied VALUES (4)",
    "CREATE TABLE shop.dropped (id INT PRIMARY KEY)",
)
_WITHOUT_BACKFILL = (
    "ALTER TABLE shop.parts ADD PARTITION (PARTITION p1 VALUES LESS THAN (200))",
    "INSERT INTO shop.parts VALUES (150)",
    "TRUNCATE TABLE shop.emptied",
    "INSERT INTO shop.emptied VALUES (5)",
    "DROP TABLE shop.dropped",
)


@dataclass(frozen=True)
class History:
    """A log with base backups. `late` is after ADD INDEX and EXCHANGE PARTITION, `early` before."""

    home: Path
    early: Truth
    late: Truth
    has_import: bool

    def source(self, base: str) -> tuple[object, ...]:
        key = _key_options(self.home) if base == "bkctl" else ()
        return "--storage", self.home / base, "--log", self.home / "log", *key


def _key_options(home: Path) -> tuple[object, ...]:
    return "--crypter.method", "aes256-ctr", "--crypter.key-file", home / "backup.key"


def _run_all(sql: Session, statements: tuple[str, ...]) -> None:
    for statement in statements:
        sql.run(statement)


def _import_rows(sql: Session, home: Path) -> None:
    (home / "rows.csv").write_text("1\n2\n")
    sql.run(f"IMPORT INTO other.imported FROM '{home}/rows.csv' WITH disable_precheck")


@pytest.fixture(scope="module")
def history(release, tmp_path_factory):
    release.program("br")
    home = tmp_path_factory.mktemp("source")
    (home / "backup.key").touch(mode=0o600)
    (home / "backup.key").write_text(os.urandom(32).hex())
    with Cluster(home, release, Settings(stores=3)) as source:
        workload.prepare(source)
        with source.sql() as sql:
            _run_all(sql, _BEFORE_BASE)
            br(source, "log", "start", "--task-name", "test", "-s", f"local://{home}/log")
            with Transfers(source) as transfers:
                stores = (*source.db_options, "--pd", source.pd)
                bkctl("backup", *stores, "--storage", home / "bkctl", *_key_options(home))
                br(source, "backup", "full", "-s", home / "br")
                br(source, "backup", "db", "--db", "shop", "-s", home / "br-db")
                _run_all(sql, _WITHOUT_BACKFILL)
                workload.change_rows(sql)
                early = sql.tso()
                workload.change_schema(sql)
                sql.run("ALTER TABLE shop.parts EXCHANGE PARTITION p0 WITH TABLE other.outside")
                workload.change_rows(sql)
                late = sql.tso()
                transfers.wait_for_commits()
            sql.run("UPDATE shop.accounts SET balance = 0")
            # An older TiDB has no way to import while a log backup runs.
            if has_import := release.version >= (8, 0):
                _import_rows(sql, home)
            end = sql.tso()
            truths = sql.truth(early), sql.truth(late)
        source.wait_for("the log's checkpoint", lambda: log_checkpoint(home / "log") > end)
    assert len({path.name for path in home.glob("log/v1/2*/*/*")}) > 1, "only one store has logged"
    return History(home, *truths, has_import)


@pytest.fixture(scope="module")
def target(history, release, tmp_path_factory):
    """Return a new cluster, into which all keys have been restored as of `early`."""
    with Cluster(tmp_path_factory.mktemp("target"), release, Settings()) as cluster:
        cluster.start(tidb=False)
        options = ("--at", history.early.ts, "--pd", cluster.pd, "--verify")
        bkctl("restore", *history.source("bkctl"), *options)
        cluster.start()
        yield cluster


@pytest.fixture
def sql(target):
    with target.sql() as session:
        yield session


@pytest.mark.parametrize("base", ["bkctl", "br"])
def test_export(history, base):
    for truth in (history.early, history.late):
        assert_exports(truth, *history.source(base), "--at", truth.ts)


def test_a_base_of_one_database_lacks_the_rows_that_came_from_another(history, tmp_path):
    source = history.source("br-db")
    assert_exports(history.early, *source, "--at", history.early.ts)
    done = run_bkctl("export", *source, "--at", history.late.ts, "--to", tmp_path, exit_code=2)
    assert "table `shop`.`parts` has rows from before the base backup" in done.stderr


@pytest.mark.parametrize("base", ["bkctl", "br"])
def test_ingested_data_is_refused_by_name(release, history, tmp_path, base):
    if release.version < (7, 0):
        pytest.skip("this version ingests nothing while a log task runs")
    if history.has_import:
        done = run_bkctl("export", *history.source(base), "--to", tmp_path / "rows", exit_code=2)
        assert "IMPORT INTO loaded table `other`.`imported`" in done.stderr
    options = ("--at", history.late.ts, "--to", tmp_path / "db")
    done = run_bkctl("restore", *history.source(base), *options, exit_code=2)
    assert "of table `shop`.`tickets` was ingested by ADD INDEX" in done.stderr


def test_restore_into_an_empty_cluster(history, sql):
    sql.assert_restored(history.early)
    assert_accepts_new_rows(sql, "shop")


def test_restore_as_new(history, target, sql):
    sql.run("UPDATE shop.accounts SET balance = 0")
    options = ("--at", history.early.ts, "--pd", target.pd, "--filter", "shop.*", "--as-new")
    bkctl("restore", *history.source("br"), *options)
    sql.assert_restored(history.early)


@pytest.fixture(scope="module")
def restored_by_br(history, target):
    with target.sql() as sql:
        _run_all(sql, ("DROP DATABASE shop", "DROP DATABASE other"))
        sources = ("-s", history.home / "log", "--full-backup-storage", history.home / "br")
        br(target, "restore", "point", *sources, "--restored-ts", history.late.ts)
        return sql.truth()


@pytest.mark.parametrize("base", ["bkctl", "br"])
def test_restore_into_tidb_equals_br_restore_point(history, target, sql, restored_by_br, base):
    options = ("--pd", target.pd, "--tidb", target.tidb, "--rename", f"shop=from_{base}")
    bkctl("restore", *history.source(base), "--at", history.late.ts, *options, "--filter", "shop.*")
    sql.assert_restored(history.late, f"from_{base}")
    sql.assert_restored(restored_by_br, f"from_{base}")
    assert_accepts_new_rows(sql, f"from_{base}")
