"""Tests that `restore --tidb` restores tables into a running cluster under new IDs and names."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.support.console import bkctl, process
from tests.support.fake_cluster.records import encode_key
from tests.support.fake_cluster.sql import Rows
from tests.support.inline_execution import inline
from tests.support.restore.tables import (
    HANDLES,
    Made,
    expected_orders,
    in_use,
    made,
    restore,
    rows_of,
)
from tests.tidb.made import number, row_key

__all__ = ["made"]


pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]


def test_rows_and_indexes_are_restored_under_new_ids_and_a_new_name(
    made: Made, tmp_path: Path
) -> None:
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        before = cluster.contents()
        rename = ("--filter", "shop.orders", "--rename", "shop.orders=old.orders")
        done = restore(made, cluster, sql, *rename, "--json")
        assert done.code == 0, done.stderr
        (table,) = json.loads(done.stdout)["tables"]
        assert (table["name"], table["rows"], table["problem"]) == ("old.orders", len(HANDLES), "")
        assert tidb.tables.keys() == {("old", "orders")}
        new_id = tidb.tables["old", "orders"]["id"]
        assert rows_of(cluster.contents()) == rows_of(before) | expected_orders(new_id)
        assert cluster.is_normal
        created = next(each for each in sql.statements if each.startswith("CREATE TABLE"))
        assert "AUTO_INCREMENT=4001" in created


def test_a_table_of_many_regions_is_written_by_several_processes(
    made: Made, tmp_path: Path
) -> None:
    """As users run it: the command forks its workers."""
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        before = cluster.contents()
        command = ["restore", "--storage", made.repository, "--pd", cluster.pd_address]
        options = ["--filter", "shop.orders", "--jobs", "2", "--region-size", "1KiB"]
        (tmp_path / "password").write_text("secret\n")
        (tmp_path / "password").chmod(0o600)
        login = ["--tidb", sql.address, "--tidb-password-file", tmp_path / "password"]
        done = process(*command, *login, *options)
        comparing = "bkctl: the tables are loaded; comparing the restored data with the backup\n"
        assert (done.returncode, done.stderr) == (0, comparing)
        new_id = tidb.tables["shop", "orders"]["id"]
        assert rows_of(cluster.contents()) == rows_of(before) | expected_orders(new_id)
        begins = {region.start for region in cluster.state.regions}
        assert encode_key(row_key(new_id, number(10))) in begins


def test_a_corrupt_file_is_reported_and_its_table_does_not_get_its_final_name(
    made: Made, tmp_path: Path
) -> None:
    copied = tmp_path / "backups"
    shutil.copytree(made.repository, copied)
    row_files = sorted((copied / "all").rglob("*write*.sst"), key=lambda path: path.stat().st_size)
    damaged = row_files[-1]
    content = bytearray(damaged.read_bytes())
    content[40] ^= 1
    damaged.write_bytes(content)
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        failed = restore(Made(copied, made.models), cluster, sql, "--filter", "shop.orders")
        assert failed.code == 5
        assert damaged.name in failed.stderr
        assert "remove its incomplete objects with: DROP TABLE" in failed.stderr
        assert ("shop", "orders") not in tidb.tables


def test_a_database_is_restored_with_its_partitions(made: Made, tmp_path: Path) -> None:
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        done = restore(made, cluster, sql, "--rename", "shop=shop2", "--filter", "shop.*")
        assert done.code == 0, done.stderr
        assert "table   shop2.by_id, from shop.by_id, 30 rows" in done.stdout
        contents = cluster.contents()
        for place, part in enumerate(tidb.tables["shop2", "by_id"]["partition"]["definitions"]):
            rows = [key for key in contents if key.startswith(row_key(part["id"], b""))]
            assert rows == [
                row_key(part["id"], number(each)) for each in HANDLES if each % 2 == place
            ]


def test_a_filtered_backup_restores_its_own_tables(made: Made, tmp_path: Path) -> None:
    store = ("--db", made.repository.parent / "store", "--region-map", "store")
    only = made._replace(repository=tmp_path / "only")
    with inline():
        taken = bkctl("backup", *store, "--storage", only.repository, "--filter", "shop.by_id")
    assert taken.code == 0, taken.stderr
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        refused = restore(only, cluster, sql, "--filter", "shop.*")
        assert (refused.code, "shop.orders is not completely" in refused.stderr) == (2, True)
        done = restore(only, cluster, sql)
        assert (done.code, tidb.tables.keys()) == (0, {("shop", "by_id")}), done.stderr
        assert "has only tables that fit 'shop.by_id'" in done.stderr


def test_existing_tables_are_refused_before_anything_is_created(made: Made, tmp_path: Path) -> None:
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        tidb.tables["Shop", "Orders"] = {}
        refused = restore(made, cluster, sql)
        assert refused.code == 2
        assert "shop.orders is in the cluster already" in refused.stderr
        assert "--rename shop.orders=shop.orders_old" in refused.stderr
        planned = restore(made, cluster, sql, "--filter", "shop.by_id", "--dry-run")
        assert planned.code == 0, planned.stderr
        assert "1 table would be restored (dry run)" in planned.stdout
        assert "table   shop.by_id, 30 rows" in planned.stdout
        assert not any(each.startswith("CREATE") for each in sql.statements)


def test_a_table_that_fails_tidbs_check_does_not_get_its_final_name(
    made: Made, tmp_path: Path
) -> None:
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        tidb.problem = "index iv lacks a row"
        done = restore(made, cluster, sql, "--filter", "shop.orders")
        assert done.code == 5
        assert "index iv lacks a row" in done.stdout
        ((_, name),) = tidb.tables
        assert name.startswith("orders_restoring_")
        assert f"DROP TABLE `shop`.`{name}`; DROP DATABASE `shop`" in done.stderr


def test_a_table_created_with_a_different_definition_is_refused_and_dropped(
    made: Made, tmp_path: Path
) -> None:
    orders, *others = made.models
    narrow = orders["cols"][1] | {"type": orders["cols"][1]["type"] | {"Flen": 3}}
    changed = orders | {"cols": [orders["cols"][0], narrow, orders["cols"][2]]}
    with in_use(Made(made.repository, [changed, *others]), tmp_path) as (cluster, tidb, sql):
        refused = restore(made, cluster, sql, "--filter", "shop.orders")
        assert refused.code == 2
        assert "column 'v' is varchar(3)" in refused.stderr
        assert not tidb.tables
        partial = restore(made, cluster, sql)
        assert partial.code == 8
        assert "table shop.orders: not restored" in partial.stderr
        assert tidb.tables.keys() == {("shop", "by_id"), ("shop", "passing")}


def test_invalid_options_are_refused(made: Made, tmp_path: Path) -> None:
    with in_use(made, tmp_path) as (cluster, _, sql):
        for options, why in (
            (("--filter", "mysql.*"), "is a TiDB system table"),
            (("--filter", "shop.none"), "no table fits"),
            (("--rename", "shop.none=a.b"), "no such table"),
            (("--start-key", "74"), "entire tables and does not support --start-key"),
            (("--as-new",), "--tidb and --as-new cannot be used together"),
            (("--tidb-password-file", "/dev/null"), "Access denied"),
        ):
            refused = restore(made, cluster, sql, *options)
            assert refused.code == 2
            assert why in refused.stderr


def test_rename_without_tidb_is_refused(made: Made, tmp_path: Path) -> None:
    for where in (("--to", tmp_path / "new"), ("--pd", "127.0.0.1:1")):
        refused = bkctl("restore", "--storage", made.repository, *where, "--rename", "shop=old")
        assert refused.code == 2
        assert (
            "--rename applies only to tables restored through TiDB; specify --tidb"
            in refused.stderr
        )


def test_a_different_collation_setting_is_refused(made: Made, tmp_path: Path) -> None:
    with in_use(made, tmp_path, collations="False") as (cluster, _, sql):
        refused = restore(made, cluster, sql)
        assert refused.code == 2
        assert "new_collations_enabled_on_first_bootstrap is true in the backup" in refused.stderr


def test_a_user_who_may_not_check_tables_is_refused_first(made: Made, tmp_path: Path) -> None:
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        tidb.is_user_super = False
        refused = restore(made, cluster, sql)
        assert refused.code == 2
        assert "ADMIN CHECK TABLE, which requires the SUPER privilege" in refused.stderr
        assert not any(each.startswith("CREATE") for each in sql.statements)


def test_a_failure_prints_the_sql_that_drops_incomplete_tables(made: Made, tmp_path: Path) -> None:
    with in_use(made, tmp_path) as (cluster, tidb, sql):

        def answer(statement: str) -> Rows:
            if statement.startswith("ADMIN CHECK"):
                sql.close_all()
            return tidb.answer(statement)

        sql.answer = answer
        failed = restore(made, cluster, sql, "--filter", "shop.by_id", "--verify")
        assert failed.code == 1, failed.stdout + failed.stderr
        assert "with --resume, and select the backup with --name all. " in failed.stderr
        assert "remove its incomplete objects with: DROP TABLE `shop`.`by_id_rest" in failed.stderr
