"""`restore --pd` works with older releases of TiKV and PD, or says why it cannot."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.tidb.tablecodec import string_key
from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.restore.pd_settings import put_entry, statuses
from tests.support.take_backup import backup
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Archive:
    """Return a backup of TiDB 7.1 with two resource groups."""
    folder = tmp_path_factory.mktemp("releases")
    store, tidb = opened(folder / "store")
    with store:
        tidb.insert(tidb.create_table("test", "t")["id"], 1, b"row")
        put_entry(tidb, b"ResourceGroups", 1, "default", ru_per_sec=100)
        put_entry(tidb, b"ResourceGroups", 2, "night", ru_per_sec=1)
        tidb.put(string_key(b"BootstrapKey"), b"146")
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


def test_resource_groups_are_skipped_if_pd_has_none(archive: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1, version="6.5.10") as cluster:
        for options in (("--dry-run",), ()):
            done = restore(archive, cluster, tmp_path, "--json", "--overrule=downgrade", *options)
            assert done.code == 8, done.stderr
            assert statuses(done)["resource_group night"] == "skipped"
            assert "the resource group night is not restored" in done.stderr
            assert "from a TiDB newer than 6.5.10 (bootstrap version 146)" in done.stderr
        assert cluster.contents() == archive.contents[1]


def test_an_existing_group_is_changed_if_pd_does_not_replace_it(
    archive: Archive, tmp_path: Path
) -> None:
    with Cluster(tmp_path, stores=1, version="7.1.0") as cluster:
        done = restore(archive, cluster, tmp_path)
    assert done.code == 0, done.stderr
    assert "downgrade" not in done.stderr
    assert set(cluster.placement.resource_groups) == {"default", "night"}
