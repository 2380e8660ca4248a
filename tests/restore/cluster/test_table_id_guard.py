"""Tests that rows are restored only into clusters in which their table IDs cannot collide."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.clients.pd import PdClient
from bkctl.errors import ClusterError
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.cluster.checks.preflight import Layout
from bkctl.restore.cluster.checks.table_id_guard import TableIds
from bkctl.restore.plan import RestoreRequest, make_restore_plan
from bkctl.storage.url import open_storage, parse_storage
from examples.tikv_store import TikvStore
from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.tidb.made import index, number, row_key, value_key
from tests.tidb.stores import START_TS, opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

SCHEMAS = ("--start-key", "6D", "--end-key", "6E")


@pytest.fixture(scope="module")
def tables(tmp_path_factory: pytest.TempPathFactory) -> Archive:
    """Return two backups of two tables: `all`, and the older `rows` without TiDB's meta keys."""
    folder = tmp_path_factory.mktemp("tidb")
    store, tidb = opened(folder / "store")
    with store:
        for name in ("one", "two"):
            info = tidb.create_table("test", name, index_info=[index(1, "iv")])
            for handle in range(20):
                tidb.insert(info["id"], handle, b"v" * handle * 20, (1,))
        rows_end, end_ts = tidb.mark(), tidb.mark()
    rows = {"start_key": b"t", "end_key": b"u"}
    with inline():
        backup(folder / "store", folder / "backups", end_ts=rows_end, name="rows", **rows)
        backup(folder / "store", folder / "backups", end_ts=end_ts, name="all")
    return Archive(folder / "backups", ({}, tidb.at(end_ts).pairs))


def test_a_cluster_in_which_another_tidb_has_started_is_refused(
    tables: Archive, tmp_path: Path
) -> None:
    store, tidb = opened(tmp_path / "store-1")
    with store:
        tidb.create_table("test", "own")
    with Cluster(tmp_path, stores=1) as cluster:
        before = cluster.contents()
        for options in ((), ("--filter", "test.*"), ("--start-key", "74"), ("--dry-run",)):
            for more in ((), ("--into-nonempty",)):
                refused = restore(tables, cluster, tmp_path, "all", *options, *more)
                assert refused.code == 2
                assert "in which TiDB has never started" in refused.stderr
                assert "--into-nonempty" not in refused.stderr
        assert cluster.contents() == before


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (("all", "--filter", "test.one"), "--name all --start-key 6D --end-key 6E && bkctl "),
        (("rows",), "use --tidb HOST:PORT"),
    ],
)
def test_rows_are_not_restored_without_schemas(
    tables: Archive, options: tuple[str, ...], advice: str, tmp_path: Path
) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        refused = restore(tables, cluster, tmp_path, *options, "--into-nonempty")
        assert refused.code == 2
        assert "future tables that are assigned the same IDs" in refused.stderr
        assert advice in refused.stderr
        assert cluster.contents() == {}


def test_tables_can_be_restored_after_their_schemas_until_tidb_starts(
    tables: Archive, tmp_path: Path
) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        for options in (SCHEMAS, ("--filter", "test.one"), ("--into-nonempty",)):
            done = restore(tables, cluster, tmp_path, "all", *options)
            assert done.code == 0, done.stderr
        assert cluster.contents() == tables.contents[1]
        # What every TiDB does first, and again and again.
        cluster.commit(row_key(20, number(4)), cluster.now(), cluster.now(), b"a lease")
        refused = restore(tables, cluster, tmp_path, "all", "--into-nonempty")
        assert refused.code == 2
        assert "in which TiDB has never started" in refused.stderr


def test_a_tidb_that_starts_during_the_restore_is_reported(tables: Archive, tmp_path: Path) -> None:
    spec = parse_storage(str(tables.repository))
    with Cluster(tmp_path, stores=1) as cluster, open_storage(spec) as storage:
        plan = make_restore_plan(RestoreRequest(BackupChoice(spec, "all"), Path()), storage)
        ids, layout = TableIds.of(plan, storage, None), Layout.of(plan)
        with PdClient(cluster.pd_address) as pd:
            ids.check(pd, layout)
            cluster.commit(value_key(b"NextGlobalID"), cluster.now(), cluster.now(), b"1")
            with pytest.raises(ClusterError, match="changed during the restore"):
                ids.check_again(pd, layout)


def test_keys_that_look_like_rows_are_not_restored_into_a_tidb_cluster(
    archive: Archive, tmp_path: Path
) -> None:
    """They are of some other client, whose cluster had no TiDB."""
    opened(tmp_path / "store-1")[0].close()
    with Cluster(tmp_path, stores=1) as cluster:
        refused = restore(archive, cluster, tmp_path, "--into-nonempty")
        assert refused.code == 2
        assert "in which TiDB has never started" in refused.stderr


def test_text_keys_of_other_clients_are_not_treated_as_rows(tmp_path: Path) -> None:
    texts = {b"melon": b"1", b"t100_r1": b"2"}
    with TikvStore(tmp_path / "store") as store:
        for key, value in texts.items():
            store.must_prewrite_put(key, value, key, START_TS)
            store.must_commit(key, START_TS, START_TS + 1)
    # Of the key NextGlobalID it knows nothing.
    limits = {"start_key": b"me", "end_key": b"u", "end_ts": START_TS + 2}
    backup(tmp_path / "store", tmp_path / "backups", name="texts", **limits)
    with Cluster(tmp_path / "cluster", stores=1) as cluster:
        done = restore(Archive(tmp_path / "backups", ({}, {})), cluster, tmp_path)
        assert done.code == 0, done.stderr
        assert cluster.contents() == texts
