"""`restore --pd --verify` accepts valid incremental chains and still finds real differences."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.tikv_store import TikvStore
from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.tidb.stores import START_TS

pytestmark = pytest.mark.usefixtures("at_once")


@pytest.fixture(scope="module")
def chain(tmp_path_factory: pytest.TempPathFactory) -> Archive:
    """Return a chain in which only the incremental backup has a file, with a delete record."""
    folder = tmp_path_factory.mktemp("chain")
    with TikvStore(folder / "store") as store:
        for ts, key in ((START_TS + 10, b"deleted"), (START_TS + 20, b"kept")):
            store.must_prewrite_put(key, b"value", key, ts)
            store.must_commit(key, ts, ts + 1)
        store.must_prewrite_delete(b"deleted", b"deleted", START_TS + 30)
        store.must_commit(b"deleted", START_TS + 30, START_TS + 31)
    paths = folder / "store", folder / "backups"
    with inline():
        backup(*paths, end_ts=START_TS, name="full")
        backup(*paths, start_ts=START_TS, end_ts=START_TS + 40, name="incremental")
    return Archive(folder / "backups", ({}, {b"kept": b"value"}))


def test_delete_records_are_not_counted_as_pairs(chain: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(chain, cluster, tmp_path, "--verify", "--json")
        assert done.code == 0, done.stdout
        assert done.document["pairs_read_back"] == 1
        assert cluster.contents() == chain.contents[1]


def test_an_extra_pair_is_still_a_difference(chain: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.commit(b"extra", START_TS + 2, START_TS + 3, b"value")
        done = restore(chain, cluster, tmp_path, "--verify", "--json", "--into-nonempty")
        assert done.code == 5
        (difference,) = done.document["differences"]
        assert (difference["expected"]["kvs"], difference["found"]["kvs"]) == (1, 2)
