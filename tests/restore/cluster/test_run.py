"""Tests that restores into a running cluster are exact despite Region changes, or refused first."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.errors import ClusterError
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.cluster.run import restore_into_cluster
from bkctl.restore.plan import RestoreRequest
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.format.properties import EXTERNAL_VERSION
from bkctl.sst.read.reader import SstReader
from bkctl.storage.url import parse_storage
from examples.make_store import END_TS, MID_TS
from tests.restore.into_cluster import Archive, restore, run_round
from tests.support.fake_cluster.certificates import make_certificates
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import Change
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.importing import ImportService
from tests.support.fake_cluster.records import Write, versioned
from tests.support.soak import rounds
from tests.support.take_backup import backup

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

ROUNDS = rounds(1, soak=200)
KEY = "0123456789abcdef" * 2


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_a_restore_with_random_faults_is_exact_or_can_be_resumed(
    archive: Archive, seed: int, tmp_path: Path
) -> None:
    run_round(archive, seed, tmp_path)


def test_a_key_range_is_restored_as_of_a_timestamp_over_tls(
    archive: Archive, tmp_path: Path
) -> None:
    contents = archive.contents[0]
    first, last = sorted(contents)[10], sorted(contents)[50]
    files = make_certificates(tmp_path / "tls")
    options = ["--at", MID_TS, "--start-key", first.hex(), "--end-key", last.hex(), "--verify"]
    options += ["--ca", files.ca, "--cert", files.cert, "--key", files.key]
    with Cluster(tmp_path, tls=files) as cluster:
        planned = restore(archive, cluster, tmp_path, *options, "--dry-run")
        assert "would be restored into this cluster (dry run)" in planned.stdout, planned.stderr
        assert cluster.contents() == {}
        done = restore(archive, cluster, tmp_path, *options)
        assert done.code == 0, done.stderr
        expected = {key: value for key, value in contents.items() if first <= key < last}
        assert cluster.contents() == expected
        assert not list((tmp_path / "state").rglob("restore-*"))


def test_existing_data_that_would_hide_restored_data_is_refused(
    archive: Archive, tmp_path: Path
) -> None:
    key = min(archive.contents[1])
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.commit(key, END_TS + 1, END_TS + 2, b"newer")
        refused = restore(archive, cluster, tmp_path)
        assert (refused.code, refused.stdout) == (2, "")
        assert f"already contains key {key.hex().upper()}" in refused.stderr
        allowed = restore(archive, cluster, tmp_path, "--into-nonempty")
        assert allowed.code == 0, allowed.stderr
        assert cluster.contents() == archive.contents[1] | {key: b"newer"}


def test_mvcc_versions_of_deleted_keys_are_refused(archive: Archive, tmp_path: Path) -> None:
    key = min(archive.contents[1])
    with Cluster(tmp_path, stores=1) as cluster:
        deleted = Change("write", versioned(key, END_TS + 2), Write("D", END_TS + 1).to_bytes())
        cluster.state.write(cluster.regions[0], [deleted])
        assert cluster.contents() == {}
        refused = restore(archive, cluster, tmp_path)
        assert refused.code == 2
        assert "still has MVCC versions of deleted key" in refused.stderr


def test_a_cluster_whose_clock_is_behind_is_refused(archive: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.advance(-10 * 365 * 86_400)
        refused = restore(archive, cluster, tmp_path)
        assert refused.code == 2
        assert "before the backup's end" in refused.stderr
        assert cluster.is_normal


def test_full_stores_are_reported_and_left_in_normal_mode(
    archive: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    what = RestoreRequest(BackupChoice(parse_storage(str(archive.repository))), Path())
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.faults.next("MultiIngest", Fault.FULL, times=1000)
        # The command would try for two minutes.
        request = ClusterRequest(what, cluster.pd_address, deadline=1.0)
        with pytest.raises(ClusterError, match=r"store 1 is full; free some space.*; tried for"):
            restore_into_cluster(request, print)
        assert cluster.is_normal


def test_ingested_files_have_size_properties(archive: Archive, tmp_path: Path) -> None:
    """TiKV splits regions by that, and tells PD how large they are."""
    bounds = sorted(archive.contents[1])[::75]
    with Cluster(tmp_path, stores=1, bounds=bounds) as cluster:
        assert restore(archive, cluster, tmp_path).code == 0
        found = set()
        for path in cluster.store_path(1).glob("*.sst"):
            with FileReader(path) as reader:
                properties = SstReader(reader, path.name, ingested=True).properties
            if EXTERNAL_VERSION not in properties.user:
                continue  # the stand-in's own
            told = properties.user["tikv.range_index"]
            assert int.from_bytes(told[-8:], "big") == properties.num_entries
            found.add("tikv.num_rows" in properties.user)
        assert found == {True, False}


def test_a_tiflash_gets_its_replicas(archive: Archive, tmp_path: Path) -> None:
    bounds = sorted(archive.contents[1])[::50]
    with Cluster(tmp_path, stores=2, bounds=bounds, tiflash=True) as cluster:
        done = restore(archive, cluster, tmp_path, "--verify")
        assert done.code == 0, done.stderr
        assert cluster.contents() == archive.contents[1]
        assert cluster.is_normal


def test_an_encrypted_backup_is_restored_as_plaintext(archive: Archive, tmp_path: Path) -> None:
    from bkctl.codec.encryption.cipher import make_cipher

    backup(
        archive.repository.parent / "store",
        tmp_path / "backups",
        end_ts=END_TS,
        name="b",
        cipher=make_cipher("aes128-ctr", KEY, None, lambda message: None),
    )
    encrypted = Archive(tmp_path / "backups", archive.contents)
    keys = ["--crypter.method", "aes128-ctr", "--crypter.key", KEY]
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(encrypted, cluster, tmp_path, *keys, "--verify")
        assert done.code == 0, done.stderr
        assert cluster.contents() == archive.contents[1]


@pytest.mark.parametrize("is_in_use", [False, True])
def test_both_cfs_are_ingested_together_and_import_mode_needs_an_unused_cluster(
    archive, tmp_path, monkeypatch, is_in_use
):
    apply, families, modes = ImportService._apply, set(), set()

    def watch(service, region_id, metas):
        families.add(tuple(each.cf_name for each in metas))
        modes.add(service._store.is_importing)
        apply(service, region_id, metas)

    monkeypatch.setattr(ImportService, "_apply", watch)
    keys = sorted(archive.contents[1])
    with Cluster(tmp_path, stores=1, bounds=keys[7::20]) as cluster:
        if is_in_use:
            cluster.commit(keys[-1], END_TS + 1, END_TS + 2, b"theirs")
        assert restore(archive, cluster, tmp_path, "--end-key", keys[-1].hex()).code == 0
    assert (families - {("write",)}, modes) == ({("default", "write")}, {not is_in_use})
