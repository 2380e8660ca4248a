"""Tests that healthy runs of `changes` and `undo` do not warn, and that doubts set the code."""

import json

import pytest

from bkctl.codec.tso import compose
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.source.running_stores import write_raft_logs
from tests.tidb.made import meta_key, name_of, number, row_key, row_v2, table_info
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("one_process")


def deleted_rows(path, database, names, regions):
    """Write a store in which each table has lost its row, and return the times around that."""
    store, tidb = opened(path)
    with store:
        store.set_regions(regions)
        tidb.create_database(database)
        keys = [row_key(tidb.create_table(database, name)["id"], number(1)) for name in names]
        times = []
        for value in (row_v2({2: b"app"}), None):
            for key in keys:
                tidb.put(key, value)
            times.append(tidb.mark())
    return times


def test_undo_of_a_dropped_user_says_each_remark_once_and_does_not_warn(tmp_path):
    names = "user", "global_priv", "role_edges"
    start, end = deleted_rows(tmp_path / "store", "mysql", names, [(2, b"", b"", 3)])
    storage = "--storage", tmp_path / "repo"
    for ts in (start, end):
        options = "--db", tmp_path / "store", *storage, "--end-ts", ts, "--name", f"at-{ts}"
        assert bkctl("backup", *options).code == 0
    selection = *storage, "--start-ts", start, "--end-ts", end, "--filter", "mysql.*"
    undo, changes = bkctl("undo", *selection), bkctl("changes", *selection)
    assert (undo.code, changes.code, undo.stdout.count("\nINSERT INTO")) == (0, 0, len(names))
    assert "warning" not in undo.stderr + changes.stderr
    assert undo.stderr.count("FLUSH PRIVILEGES") == undo.stdout.count("are not repeated") == 1


@pytest.mark.parametrize(("last_key", "code"), [(b"", 0), (b"t\x81", 8)])
def test_missing_safe_point_is_a_doubt_only_if_regions_are_missing(tmp_path, last_key, code):
    start, _ = deleted_rows(tmp_path / "store", "shop", ["t"], [(2, b"", last_key, 3)])
    changes = "changes", "--db", tmp_path / "store", "--start-ts", start
    outcome = bkctl(*changes)
    assert (outcome.code, "warning" in outcome.stderr) == (code, bool(code)), outcome.stderr
    assert bkctl(*changes, "--gc-safe-point", start).code == 0


def test_store_without_a_quorum_sets_exit_code_7(tmp_path):
    with Cluster(tmp_path, stores=3, replicas=3, has_raft=True) as cluster:
        for key, document in (
            (meta_key(b"DBs", b"DB:2"), {"id": 2, "db_name": name_of("shop"), "state": 5}),
            (meta_key(b"DB:2", b"Table:9"), table_info(9, "t")),
        ):
            cluster.commit(key, 1, 2, json.dumps(document).encode())
        txn = cluster.now() - compose(60_000)
        cluster.commit(row_key(9, number(1)), txn, txn + 1, row_v2({2: b"x"}))
        write_raft_logs(cluster)
    for command in ("changes", "undo"):
        words = command, "--db", cluster.store_path(1), "--txn", txn
        assert bkctl(*words).code == 3
        outcome = bkctl(*words, "--allow-minority")
        assert (outcome.code, "no Raft quorum" in outcome.stderr) == (7, True), outcome.stderr


def test_partial_undo_says_how_to_keep_the_rows_together(shop):
    outcome = bkctl("undo", *shop.db, "--txn", shop.ids["accident"])
    assert (outcome.code, "add --all-or-nothing" in outcome.stderr) == (8, True)
