"""Tests that healthy runs of `changes` and `undo` do not warn, and that doubts set the code."""

import pytest

from tests.support.console import bkctl
from tests.tidb.made import number, row_key, row_v2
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


def test_partial_undo_says_how_to_keep_the_rows_together(shop):
    outcome = bkctl("undo", *shop.db, "--txn", shop.ids["accident"])
    assert (outcome.code, "add --all-or-nothing" in outcome.stderr) == (8, True)
