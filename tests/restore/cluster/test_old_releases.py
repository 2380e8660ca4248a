"""`restore --pd` works with older releases of TiKV and PD, or says why it cannot."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Archive:
    """Return a backup of a TiDB cluster."""
    folder = tmp_path_factory.mktemp("releases")
    store, tidb = opened(folder / "store")
    with store:
        tidb.insert(tidb.create_table("test", "t")["id"], 1, b"row")
        end = tidb.mark()
    with inline():
        backup(folder / "store", folder / "backups", end_ts=end)
    return Archive(folder / "backups", ({}, tidb.at(end).pairs))


def test_a_tikv_that_would_crash_on_the_files_is_refused(archive: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1, version="6.2.0-alpha") as cluster:
        for options in ((), ("--as-new",)):
            refused = restore(archive, cluster, tmp_path, *options)
            assert refused.code == 2
            assert "TiKV 6.2, which crashes on SST files of format version 5" in refused.stderr
        assert not cluster.contents()
