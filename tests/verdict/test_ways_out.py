"""Follow the commands that refusals print in the scenes that the table of findings lacks."""

from __future__ import annotations

import json
import shutil

import pytest

from bkctl.history.output import files
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.local import LocalStorage
from tests.support.fake_cluster.cluster import Cluster
from tests.verdict import faults
from tests.verdict.scene import AFTER, READERS, TABLE, Scene

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.fixture
def scene(tmp_path, monkeypatch) -> Scene:
    return Scene(tmp_path / "scene", monkeypatch)


def corrupt_base_at(scene: Scene, key: bytes) -> None:
    for file in BackupDir(LocalStorage(scene.repo), "full").read_meta().files:
        if file.start_key <= key < (file.end_key or b"\xff"):
            (scene.repo / "full" / file.name).write_bytes(bytes(file.size))


@pytest.mark.thorough
def test_a_log_is_applied_to_a_base_with_corrupt_schemas(scene):
    faults.healthy_log(scene)
    corrupt_base_at(scene, b"mDB")
    assert READERS["scan"](scene) == ("5>8", AFTER)
    assert READERS["export"](scene) == ("5>8", AFTER)
    assert READERS["restore --tidb"](scene) == ("5>8", AFTER)
    assert READERS["changes"](scene) == ("5>8", {1: "new", 11: "new"})


def test_corrupt_schemas_are_not_recorded_as_a_difference_from_a_later_backup(scene):
    faults.healthy_log(scene)
    scene.back_up("later", scene.after + 40)
    intact = {path: path.read_bytes() for path in (scene.repo / "full").glob("*.sst")}
    corrupt_base_at(scene, b"mDB")
    assert READERS["restore --to"](scene)[0] == "5>8"
    for path, data in intact.items():
        path.write_bytes(data)
    assert READERS["scan"](scene) == ("0", AFTER)


def test_changes_does_not_complete_files_that_it_refuses(scene, monkeypatch):
    monkeypatch.setattr(files, "_FILE_BYTES", 1)
    faults.log_lacks_a_write(scene)
    words = "--txn", scene.txn, *TABLE, "--format", "csv", "--to", scene.folder / "out"
    assert scene.run("changes", *scene.source, *words)[0] == "2>8"
    assert not (scene.folder / "out" / "metadata").exists()
    assert json.loads((scene.folder / "out-readable" / "metadata").read_text())["rows"] == 1


def test_a_configured_option_does_not_overwrite_live_rows_with_wrong_ones(scene):
    faults.log_with_a_sign(scene)
    (config := scene.folder / "settings.toml").write_text("allow-gaps = true\n")
    scene.source += "--config", config
    assert READERS["restore --as-new"](scene)[0] == "2>8"


@pytest.mark.parametrize("plant", [faults.log_of_unknown_scope, faults.log_lacks_a_write])
def test_a_table_with_a_gap_is_never_overwritten(scene, plant):
    plant(scene)
    shutil.copytree(scene.store, scene.folder / "cluster" / "store-1")
    with Cluster(scene.folder / "cluster", stores=1) as cluster:
        live = cluster.contents()
        for tables in (), TABLE, ("--filter", "shop.*"):
            words = "--pd", cluster.pd_address, "--as-new", "--allow-gaps", *tables
            assert scene.read("restore", *words)[0] == "2>8"
            assert cluster.contents() == live


def test_an_overwrite_needs_no_state_directory(scene, monkeypatch):
    scene.back_up("full", scene.before)
    (scene.folder / "file").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(scene.folder / "file"))
    shutil.copytree(scene.store, scene.folder / "cluster" / "store-1")
    with Cluster(scene.folder / "cluster", stores=1) as cluster:
        codes, done = scene.read("restore", "--pd", cluster.pd_address, "--as-new")
    assert (codes, "warning" in done.stderr) == ("0", False), done.stderr
    assert "ANALYZE TABLE" in done.stdout
