"""No command trusts the history from before a restore."""

import pytest

from bkctl.errors import UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.tidb.schema.restore_marks import (
    RestoreMark,
    check_after_restores,
    mark_range,
    parse_marks,
)
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.restore.tables import Made, in_use, restore
from tests.support.take_backup import backup
from tests.tidb.made import number, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once", "one_process")
REFUSAL = "has no earlier history"


@pytest.fixture(scope="module")
def updated(tmp_path_factory):
    """Return a backup of an updated row, a time before the update, and the backup's end."""
    folder = tmp_path_factory.mktemp("updated")
    store, tidb = opened(folder / "source")
    with store:
        tidb.create_database("shop")
        table = tidb.create_table("shop", "orders")
        tidb.put(row_key(table["id"], number(1)), row_v2({2: b"paid"}))
        before = tidb.mark()
        tidb.put(row_key(table["id"], number(1)), row_v2({2: b"oops"}))
        end = tidb.mark()
    with inline():
        backup(folder / "source", folder / "backups", end_ts=end)
    return Made(folder / "backups", [table]), before, end


def check_store(db, before, end):
    whole = ("--db", db, "--region-map", "none")
    for *command, option in (
        ("backup", *whole, "--storage", "noop://", "--end-ts"),
        ("backup", *whole, "--storage", "noop://", "--start-ts"),
        ("export", "--db", db, "--to", db.with_name("export"), "--at"),
        ("changes", "--db", db, "--start-ts"),
    ):
        refused = bkctl(*command, option, before)
        assert (refused.code, REFUSAL in refused.stderr) == (2, True), refused.stderr
        assert REFUSAL not in bkctl(*command, option, end).stderr
    assert bkctl("backup", *whole, "--storage", "noop://", "--end-ts", end).code == 0


def test_a_restored_cluster_and_its_stopped_store_start_at_the_backup(updated, tmp_path):
    made, before, end = updated
    with Cluster(tmp_path, stores=1) as cluster:
        pd = ("--pd", cluster.pd_address)
        assert bkctl("restore", "--storage", made.repository, *pd).code == 0
        for command in ("changes", "undo"):
            done = bkctl(command, *pd, "--start-ts", before, "--end-ts", end)
            assert (done.code, REFUSAL in done.stderr) == (2, True)
        assert bkctl("changes", *pd, "--start-ts", end).code == 0
        assert not any(b"bkctl" in key for key in cluster.contents())
    check_store(tmp_path / "store-1", before, end)


def test_a_restored_directory_starts_at_the_backup(updated, tmp_path):
    made, before, end = updated
    assert bkctl("restore", "--storage", made.repository, "--to", tmp_path / "restored").code == 0
    check_store(tmp_path / "restored", before, end)


@pytest.mark.thorough
def test_the_rows_of_a_restored_table_are_not_undone_from_any_source(updated, tmp_path):
    made, before, end = updated
    with in_use(made, tmp_path) as (cluster, _, sql):
        first = cluster.state.now()
        assert restore(made, cluster, sql).code == 0
        last, pd = cluster.state.now(), ("--pd", cluster.pd_address)
        undone = [
            bkctl("undo", *pd, "--start-ts", start, "--end-ts", stop)
            for start, stop in ((first, last), (before, end))
        ]
        listed = bkctl("changes", *pd, "--start-ts", first)
        assert (listed.code, "inserted" in listed.stdout) == (8, False)
        assert bkctl("changes", *pd, "--start-ts", last).code == 0
    for ts in (first, last):
        backup(tmp_path / "store-1", tmp_path / "later", end_ts=ts, name=str(ts))
    for source in (("--db", tmp_path / "store-1"), ("--storage", tmp_path / "later")):
        undone.append(bkctl("undo", *source, "--start-ts", first, "--end-ts", last))
    for done in undone:
        assert (done.code, "DELETE FROM" in done.stdout) == (8, False), done.stderr
        assert "restored from a backup" in done.stderr


@pytest.mark.parametrize("is_raw", [False, True])
def test_a_mark_concerns_only_its_keys(is_raw):
    key = RestoreMark(50, KeyRange(b"b", b"c")).key(is_raw=is_raw)
    assert key in KeySet.of([mark_range(is_raw=is_raw)])
    check_after_restores(parse_marks([key]), KeySet.of([KeyRange(b"c", b"")]), 49)
    with pytest.raises(UsageError, match=REFUSAL):
        check_after_restores(parse_marks([key]), ALL_KEYS, 49)
