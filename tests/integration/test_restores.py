"""Every kind of restore, and br in both directions, gives the rows that SQL saw in the source.

The tests share one target cluster. They can run alone, or in this order.
"""

import shutil
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pyarrow.parquet
import pytest

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.sql import Truth
from tests.integration.tools import assert_backup_equals, back_up_and_check, bkctl, br, run_bkctl
from tests.integration.workload import Transfers, assert_accepts_new_rows

pytestmark = pytest.mark.cluster


@dataclass(frozen=True)
class Backups:
    """A chain that bkctl took and one that br took, which both end at `last`."""

    by_bkctl: Path
    by_br: Path
    first: Truth
    last: Truth


@pytest.fixture(scope="module")
def backups(release, tmp_path_factory):
    release.program("br")
    home = tmp_path_factory.mktemp("source")
    by_bkctl, by_br, truths = home / "by-bkctl", home / "by-br", []
    with Cluster(home, release, Settings()) as source:
        workload.prepare(source)
        for name in ("first", "last"):
            with Transfers(source), source.sql() as sql:
                workload.change_rows(sql)
                workload.change_schema(sql)
                truth = sql.truth()
                options = ("--storage", by_bkctl, "--name", name, "--end-ts", truth.ts)
                bkctl("backup", *source.db_options, "--pd", source.pd, "--incremental", *options)
            base = ("--lastbackupts", truths[0].ts) if truths else ()
            br(source, "backup", "full", "-s", by_br / name, "--backupts", truth.ts, *base)
            truths.append(truth)
    return Backups(by_bkctl, by_br, *truths)


@pytest.fixture(scope="module")
def target(backups, release, tmp_path_factory):
    """Return a new cluster of three stores, into which the entire chain has been restored."""
    with Cluster(tmp_path_factory.mktemp("target"), release, Settings(stores=3)) as cluster:
        cluster.start(tidb=False)
        options = ("--storage", backups.by_bkctl, "--pd", cluster.pd, "--region-size", "2MiB")
        bkctl("restore", "last", *options, "--verify")
        cluster.start()
        yield cluster


@pytest.fixture
def sql(target):
    with target.sql() as session:
        yield session


def test_restore_into_a_directory(backups, tmp_path):
    bkctl("restore", "last", "--storage", backups.by_bkctl, "--to", tmp_path / "db")
    source = ("--db", tmp_path / "db", "--region-map", "none", "--end-ts", backups.last.ts)
    bkctl("backup", *source, "--storage", tmp_path / "again")
    assert_backup_equals(backups.last, tmp_path / "again")


def test_bkctl_reads_the_backups_of_br(backups):
    assert_backup_equals(backups.first, backups.by_br, "first")
    assert_backup_equals(backups.last, backups.by_br, "last")


def test_parquet_export(backups, tmp_path):
    options = ("--format", "parquet", "--filter", "shop.*", "--to", tmp_path)
    bkctl("export", "last", "--storage", backups.by_bkctl, *options)
    for name, table in backups.last.tables.items():
        found = pyarrow.parquet.read_table(sorted(tmp_path.glob(f"shop.{name}.*.parquet")))
        assert (tuple(found.column_names), found.num_rows) == (table.columns, table.rows.total())
        if name == "documents":
            bodies = {row["name"].encode(): row["body"] for row in found.to_pylist()}
            assert bodies == {row[0]: row[1] for row in table.rows}


def test_restore_into_an_empty_cluster(backups, target, sql):
    sql.assert_restored(backups.last)
    assert sql.run("SELECT user FROM mysql.user WHERE user = 'reader'")
    assert sql.number("SELECT COUNT(*) FROM shop.rich") > 0
    assert_accepts_new_rows(sql, "shop")
    options = ("--storage", backups.by_bkctl, "--pd", target.pd)
    run_bkctl("restore", "last", *options, exit_code=2)


@pytest.mark.parametrize("method", ["transaction", "ingest"])
def test_restore_as_new(backups, target, sql, method):
    workload.change_rows(sql)
    sql.run("UPDATE shop.accounts SET balance = 0")
    if method == "ingest":
        # Too many changes for one transaction: each row has an index entry too.
        sql.insert("shop.ledger", [(-n, n, n, 0) for n in range(26_000)])
    options = ("--storage", backups.by_bkctl, "--pd", target.pd, "--filter", "shop.*")
    assert bkctl("restore", "last", *options, "--as-new")["keys_deleted"]
    sql.assert_restored(backups.last)


@pytest.mark.parametrize("tool", ["bkctl", "br"])
@pytest.mark.parametrize("through", ["this_machine", "hosts"])
def test_restore_tables_into_a_running_tidb(backups, target, sql, tool, through):
    storage = backups.by_bkctl if tool == "bkctl" else backups.by_br
    database = f"{tool}_through_{through}"
    options = ["--pd", target.pd, "--tidb", target.tidb, "--rename", f"shop={database}"]
    with ExitStack() as stack:
        options += stack.enter_context(hosts_of(target))[1] if through == "hosts" else []
        result = bkctl("restore", "last", "--storage", storage, *options, "--filter", "shop.*")
    assert result["through"] == through
    sql.assert_restored(backups.last, database)
    assert_accepts_new_rows(sql, database)


def test_br_restores_a_merged_chain_and_bkctl_backs_up_the_result(backups, target, sql, tmp_path):
    shutil.copytree(backups.by_bkctl, tmp_path / "copy")
    bkctl("merge", "--storage", tmp_path / "copy", "--name", "merged")
    sql.run("DROP DATABASE IF EXISTS shop")
    bkctl("backup", *target.db_options, "--pd", target.pd, "--storage", tmp_path / "chain")

    br(target, "restore", "db", "--db", "shop", "-s", tmp_path / "copy" / "merged")
    sql.assert_restored(backups.last)
    assert_accepts_new_rows(sql, "shop")
    # br has ingested rows whose timestamps can be older than the base backup.
    assert back_up_and_check(target, tmp_path / "chain")["base"]


def test_sql_export_loads(backups, target, sql, tmp_path):
    client = shutil.which("mysql") or shutil.which("mariadb")
    if not client:
        pytest.skip("needs the mysql or mariadb client")
    options = ("--format", "sql", "--filter", "shop.*", "--to", tmp_path)
    bkctl("export", "last", "--storage", backups.by_bkctl, *options)
    sql.run("DROP DATABASE IF EXISTS shop")
    port = target.tidb.rpartition(":")[2]
    login = ("--no-defaults", "--host", "127.0.0.1", "--port", port, "--user", "root")
    subprocess.run(["bash", tmp_path / "load.sh", client, *login], check=True)
    sql.assert_restored(backups.last)
    assert_accepts_new_rows(sql, "shop")
