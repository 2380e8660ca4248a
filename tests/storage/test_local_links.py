"""Test a local repository in which backups were moved to another disk and linked back."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bkctl.storage.base import DeniedError
from bkctl.storage.local import LocalStorage
from examples.tikv_store import TikvStore
from tests.support.backup.store_writes import put
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.fixture
def repo(tmp_path: Path) -> Path:
    with TikvStore(tmp_path / "db") as store:
        store.set_regions([(2, b"", b"", 3)])
        put(store, range(2), 7200)
        put(store, range(2, 5), 1800)
        put(store, range(5, 6), 1)
    (tmp_path / "disk").mkdir()
    back_up(tmp_path / "repo", "old", "-1h")
    back_up(tmp_path / "repo", "new", "-20m", "--incremental")
    return tmp_path / "repo"


def back_up(repo: Path, name: str, end: str, *more: str) -> None:
    source = "--db", repo.parent / "db", "--gc-safe-point", 1
    done = bkctl("backup", *source, "--storage", repo, "--name", name, "--end-ts", end, *more)
    assert done.code == 0, done.stderr


def move(repo: Path, name: str) -> Path:
    target = (repo / name).rename(repo.parent / "disk" / name)
    (repo / name).symlink_to(f"../disk/{name}")
    return target


def rows(repo: Path) -> int:
    return len(bkctl("scan", "--storage", repo, "--json").document["pairs"])


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["old", "new"])
def test_commands_use_a_linked_backup(repo: Path, name: str) -> None:
    move(repo, name)
    assert rows(repo) == 5
    for command in ("status",), ("verify",), ("pin", name), ("unpin", name):
        done = bkctl(*command, "--storage", repo)
        assert done.code == 0, done.stderr
    assert bkctl("restore", "latest", "--storage", repo, "--to", repo.parent / "out").code == 0
    back_up(repo, "next", "-10m", "--incremental")
    assert bkctl("delete", name, "--storage", repo).code == 2
    assert bkctl("copy", repo, copy := repo.parent / "copy").code == 0
    assert (rows(copy), (copy / name).is_symlink()) == (5, False)


def test_prune_removes_only_the_link(repo: Path) -> None:
    target = move(repo, "old")
    files = sorted(target.rglob("*"))
    back_up(repo, "full", "-10m")
    done = bkctl("prune", "--storage", repo, "--keep-last", 1)
    assert (done.code, LocalStorage(repo).list_folders()[-1]) == (0, "full")
    assert str(target) in done.stderr
    assert sorted(target.rglob("*")) == files


@pytest.mark.parametrize("leaves_directory", [False, True])
def test_latest_does_not_skip_an_unmounted_backup(repo: Path, leaves_directory: bool) -> None:
    target = move(repo, "new")
    target.rename(repo.parent / "unmounted")
    if leaves_directory:
        target.mkdir()
    for command in "scan", "status":
        done = bkctl(command, "--storage", repo)
        assert done.code != 0
        assert "new is a link to" in done.stderr
    back_up(repo, "full", "-10m")
    assert rows(repo) == 5
    bkctl("prune", "--storage", repo, "--keep-last", 1)
    assert (repo / "new").is_symlink()


def test_other_links_are_ignored(repo: Path) -> None:
    move(repo, "old")
    targets = "new", "old", "pruned", repo / "new", ".", "..", "/", "../db", "../db/CURRENT", "9"
    for number, target in enumerate(targets):
        (repo / str(number)).symlink_to(target)
    assert [e for e in LocalStorage(repo).list_folders() if e[0] != "."] == ["new", "old"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a link to another user")
def test_link_of_another_user_is_not_followed(repo: Path) -> None:
    move(repo, "new")
    os.lchown(repo / "new", 4321, 4321)
    with pytest.raises(DeniedError):
        LocalStorage(repo).read("new/backupmeta")
