"""A restore replaces only an empty directory, or an unchanged earlier restore."""

import os
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from bkctl.errors import StorageError, UsageError
from bkctl.process import interrupts
from bkctl.restore.directory import target_dir
from bkctl.restore.directory.manifest import RECORD_NAME
from bkctl.restore.directory.target_dir import TargetDirectory, check_target, publish


@pytest.fixture(autouse=True)
def _directories(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "full/file", "built/CURRENT", f"earlier/{RECORD_NAME}":
        Path(name).parent.mkdir()
        Path(name).touch()
    os.mkdir("empty")
    os.symlink("empty", "link")
    yield
    interrupts.unsettle()


def check(name, root=None, update=False):
    return check_target(SimpleNamespace(target=Path(name), update=update), root)


def test_new_and_empty_targets_are_accepted(tmp_path, monkeypatch):
    assert check("new", Path("full")) == TargetDirectory(tmp_path / "new")
    assert check("link", update=True) == TargetDirectory(tmp_path / "empty")
    monkeypatch.setattr(target_dir, "RestoredDirectory", str)
    assert check("earlier", update=True).older == str(tmp_path / "earlier")


@pytest.mark.parametrize(
    ("name", "options", "told"),
    [
        ("full", {}, "not an empty directory.* --to$"),
        ("full/file", {"update": True}, "not an empty directory"),
        ("earlier", {}, "pass --update"),
        ("empty/new", {"root": Path("link")}, "inside the backup repository"),
        ("mount", {}, "is a mount point"),
    ],
)
def test_other_targets_are_refused(monkeypatch, name, options, told):
    monkeypatch.setattr(os.path, "ismount", lambda path: path.name == "mount")
    with pytest.raises(UsageError, match=told):
        check(name, **options)


def test_an_unreadable_target_is_not_empty(monkeypatch):
    monkeypatch.setattr(Path, "iterdir", lambda path: os.read(-1, 1))
    with pytest.raises(UsageError, match="cannot read the target directory: Bad file"):
        check("empty")


@pytest.mark.parametrize("older", [None, SimpleNamespace(unchanged=nullcontext)])
def test_the_store_is_moved_into_place_durably(tmp_path, monkeypatch, older):
    path, synced = tmp_path / ("earlier" if older else "empty"), []
    monkeypatch.setattr(target_dir, "sync_directory_at", synced.append)
    publish(Path("built"), TargetDirectory(path, older))
    assert (os.listdir(path), synced) == (["CURRENT"], [tmp_path])


@pytest.mark.parametrize(
    ("name", "older", "told"),
    [
        ("full", None, "another process"),
        ("absent/new", None, "cannot create the target directory: No such"),
        ("full", SimpleNamespace(unchanged=lambda: check("full")), "--to; nothing was restored"),
    ],
)
def test_a_target_that_has_changed_is_kept(name, older, told):
    with pytest.raises(StorageError, match=told):
        publish(Path("built"), TargetDirectory(Path(name), older))
    assert os.listdir("full") == ["file"]
