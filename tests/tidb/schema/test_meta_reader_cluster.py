"""Tests the table schemas in backups of a three-store cluster, taken at once or per store."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from examples.tikv_store import TikvStore
from tests.backup.parts.commands import Fleet
from tests.support.br.table_rules import TablesArchive
from tests.support.console import bkctl
from tests.support.real_stores import truth, unpack
from tests.tidb.made import MadeTidb, Moment, index
from tests.tidb.stores import pairs_of

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

BEFORE = 200_000


@pytest.fixture
def cluster(tmp_path: Path) -> tuple[list[Path], int, Moment]:
    """Real stores, in all of which a TiDB has written the same."""
    facts = truth("txn-three")
    end_ts = min(facts["checkpoints"])
    stores = unpack("txn-three", tmp_path)
    for path, store_id in zip(stores, facts["store_ids"], strict=True):
        with TikvStore(path / "db", store_id, facts["cluster_id"]) as store, store.batched():
            tidb = MadeTidb(store, end_ts - BEFORE, first_id=5000)
            for name in ("one", "two"):
                info = tidb.create_table("test", name, index_info=[index(1, "iv")])
                for handle in range(20):
                    tidb.insert(info["id"], handle, b"v" * (handle * 20), (1,))
            marked = tidb.mark()
    return stores, end_ts, tidb.at(marked)


def test_single_and_per_store_cluster_backups_list_the_tables(
    cluster: tuple[list[Path], int, Moment], tmp_path: Path
) -> None:
    stores, end_ts, moment = cluster
    fleet = Fleet(stores, tmp_path / "repository", end_ts=end_ts, end_key="757A")
    fleet.together(0, 1, 2)
    fleet.parts(0, 1, 2, 0)
    assert fleet.seal().code == 0
    for repository in (fleet.storage, Path(f"{fleet.storage}-together")):
        archive = TablesArchive.in_folder(repository / fleet.name)
        assert archive.problems() == []
        assert archive.tables().keys() == {("test", "one"), ("test", "two")}
        assert dict(pairs_of(repository, fleet.name)).items() >= moment.pairs.items()
    dbs = [word for path in stores for word in ("--db", path)]
    limit = ("--filter", "test.two", "--end-ts", end_ts, "--name", "some", "--progress", "none")
    shutil.rmtree(fleet.storage)
    done = bkctl("backup", *dbs, "--region-map", "store", "--storage", fleet.storage, *limit)
    assert done.code == 0, done.stderr
    archive = TablesArchive.in_folder(fleet.storage / "some")
    assert archive.tables().keys() == {("test", "two")}
