"""A table that br or IMPORT INTO is still loading is usable, but never taken for complete."""

from __future__ import annotations

import json
import sqlite3

import pytest

from bkctl.history.model import Version
from bkctl.history.undo.analysis.survey import UndoRequest
from bkctl.history.undo.plan import plan_undo
from bkctl.history.undo.steps import UndoPlan
from bkctl.tidb.rewrite.compare_layout import change_between
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table
from bkctl.tidb.schema.table_info_header import read_loader
from tests.export.exported import export, tables_in
from tests.history.undo.world import MemoryHistory
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.support.tidb.unusual_tables import Backup, target
from tests.tidb.made import column, index, meta_key, number, row_key, row_v2, table_info
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")

WARNING = "table shop.half: br restore had not finished loading it"


@pytest.mark.parametrize(
    ("more", "loader"),
    [
        ({"mode": 1}, "IMPORT INTO"),
        ({"mode": 2}, "br restore"),
        ({"mode": 2, "view": {"view_select": "SELECT 1"}}, ""),
        ({"cols": [column(1, "mode")]}, ""),
    ],
)
def test_the_loader_is_read_from_the_mode(more, loader):
    assert read_loader(json.dumps(table_info(7, "t", **more)).encode()) == loader


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    directory = tmp_path_factory.mktemp("mode")
    store, tidb = opened(directory / "store")
    with store:
        tidb.create_database("shop")
        tidb.insert(tidb.create_table("shop", "whole")["id"], 1, b"one")
        half = tidb.create_table("shop", "half", mode=2, index_info=[index(1, "by_v")])
        tidb.put(row_key(half["id"], number(1)), row_v2({2: b"one"}))
        end_ts = tidb.mark()
    with inline():
        backup(directory / "store", directory / "backups", end_ts=end_ts, name="all")
    models = {name: info | {"mode": 0} for (_, name), info in tidb.now.tables.items()}
    return Backup(directory / "backups", models)


def test_an_export_has_the_rows_and_is_partial(made, tmp_path):
    done = export(tmp_path / "all", "--storage", made.repository, "--json", code=8)
    assert (done.document["status"], done.stderr.count(WARNING)) == ("partial", 1)
    assert tables_in(tmp_path / "all")["shop", "half"] == [(b"1", b"one")]
    assert WARNING in (tmp_path / "all/load.sh").read_text()
    export(tmp_path / "one", "--storage", made.repository, "--filter", "shop.whole")


def test_a_restored_table_gets_new_indexes_and_the_restore_is_partial(made, tmp_path):
    with target(made, tmp_path) as into:
        done = into.restore("half", code=8)
        assert done.stderr.count(WARNING) == 1
        assert into.sent("ADD KEY")
        assert ("shop", "half") in into.tidb.tables
        assert WARNING not in into.restore("whole").stderr


def test_a_restore_of_the_tables_keys_warns(made, tmp_path):
    done = bkctl("restore", "--storage", made.repository, "--filter", "shop.*", "--to", tmp_path)
    assert (done.code, WARNING in done.stderr) == (8, True)


def test_the_row_check_skips_the_table(made):
    done = bkctl("verify", "--storage", made.repository, "--level", "rows")
    assert (done.code, "is still loading them" in done.stdout) == (0, True)


def test_a_restore_of_the_cluster_warns(made, tmp_path):
    with Cluster(tmp_path, stores=1) as cluster:
        source = "--storage", made.repository
        done = bkctl("restore", *source, "--pd", cluster.pd_address)
    assert (done.code, f"{WARNING}, so it may lack rows; TiDB refuses" in done.stderr) == (8, True)


def test_rows_are_not_written_into_or_from_such_a_table():
    normal, loading = (info_of(mode=mode) for mode in (0, 2))
    assert change_between(normal, loading) == "br restore is loading the table right now"
    assert "was still loading" in change_between(loading, normal)


def info_of(**more):
    return read_table(DatabaseInfo(1, "d", {}), json.dumps(table_info(7, "t", **more)).encode())


@pytest.mark.parametrize(
    ("modes", "txn", "obstacle"),
    [
        ({5: 2, 20: 0}, 30, ""),
        ({5: 2, 20: 0}, 10, "it was restored from a backup"),
        ({5: 2}, 10, "br restore had not finished loading it"),
        ({5: 0, 15: 1, 20: 0}, 10, ""),
        ({5: 0, 15: 1}, 10, "IMPORT INTO had not finished loading it"),
    ],
)
def test_an_undo_leaves_out_only_what_the_load_concerns(modes, txn, obstacle):
    definitions = [Version(ts, ts - 1, info_of(mode=mode).stored) for ts, mode in modes.items()]
    versions = {
        meta_key(b"DB:1", b"Table:7"): definitions,
        row_key(7, number(1)): [Version(txn + 1, txn, row_v2({2: b"one"}))],
    }
    other = read_table(DatabaseInfo(1, "d", {}), json.dumps(table_info(8, "other")).encode())
    plan = UndoPlan(sqlite3.connect(":memory:"))
    plan_undo(
        MemoryHistory([other], versions, 1, 99), None, UndoRequest(frozenset({txn}), 99), plan
    )
    assert plan.total("delete") == (not obstacle)
    assert [each[: len(obstacle)] for each in plan.left_out.values()] == [obstacle] * bool(obstacle)
