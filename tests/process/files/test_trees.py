"""Test that removing a directory tree removes nothing outside it."""

from __future__ import annotations

import gc
import os
from pathlib import Path

import pytest

from bkctl.process.files.trees import (
    OPEN_FOLDER,
    OwnedFolder,
    opened_folder,
    remove_reserved,
)
from bkctl.process.folders import PrivateFolder, remove_temporary


@pytest.fixture
def victim(tmp_path: Path) -> Path:
    """Return an unrelated directory that the code under test must not change."""
    folder = tmp_path / "victim"
    (folder / "deep").mkdir(parents=True)
    (folder / "deep" / "file").write_bytes(b"precious")
    return folder


def assert_whole(victim: Path) -> None:
    assert (victim / "deep" / "file").read_bytes() == b"precious"


def tree(path: Path, victim: Path) -> Path:
    (path / "a" / "b").mkdir(parents=True)
    (path / "a" / "b" / "file").write_bytes(b"x")
    (path / "a" / "link").symlink_to(victim)
    (path / "dangling").symlink_to("nowhere")
    (path / "file-link").symlink_to(victim / "deep" / "file")
    os.mkfifo(path / "a" / "pipe")
    return path


def test_a_tree_is_removed_without_following_symlinks(tmp_path: Path, victim: Path) -> None:
    with OwnedFolder(tree(tmp_path / "tree", victim)) as folder:
        folder.remove()
    assert not (tmp_path / "tree").exists()
    assert_whole(victim)


def test_a_link_in_the_place_of_a_tree_is_unlinked_or_left(tmp_path: Path, victim: Path) -> None:
    (tmp_path / "link").symlink_to(victim)
    with pytest.raises(NotADirectoryError):
        OwnedFolder(tmp_path / "link")
    assert (tmp_path / "link").is_symlink()
    with OwnedFolder(tmp_path) as parent:
        parent.remove_entries("link")
        assert not (tmp_path / "link").is_symlink()
        parent.remove_entries("link")
    assert_whole(victim)


def test_a_folder_that_becomes_a_link_is_not_entered(
    tmp_path: Path, victim: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tree(tmp_path / "tree", victim)
    open_ = os.open

    def swap_first(name: str, flags: int, *args: object, **handles: int) -> int:
        if name == "b" and flags == OPEN_FOLDER:
            (folder / "a" / "b").rename(tmp_path / "b")
            (folder / "a" / "b").symlink_to(victim)
        return open_(name, flags, **handles)

    monkeypatch.setattr(os, "open", swap_first)
    with OwnedFolder(tmp_path) as parent, pytest.raises(OSError):  # noqa: PT011 - of a system call
        parent.remove_entries("tree")
    assert_whole(victim)


def test_removal_continues_after_a_failure(
    tmp_path: Path, victim: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tree(tmp_path / "tree", victim)
    unlink = os.unlink

    def refuse(name: str, **handles: int) -> None:
        if name == "pipe":
            raise PermissionError(1, "Operation not permitted", name)
        unlink(name, **handles)

    monkeypatch.setattr(os, "unlink", refuse)
    with OwnedFolder(folder) as handle, pytest.raises(PermissionError):
        handle.empty()
    assert [str(path.relative_to(folder)) for path in folder.rglob("*")] == ["a", "a/pipe"]


def test_a_tree_of_any_depth_is_removed(tmp_path: Path) -> None:
    handle = os.open(tmp_path, os.O_RDONLY)
    for _ in range(400):
        os.mkdir("d", dir_fd=handle)
        below = os.open("d", OPEN_FOLDER, dir_fd=handle)
        os.close(handle)
        handle = below
    os.close(handle)
    gc.collect()  # Files of earlier tests must not be closed meanwhile.
    before = len(os.listdir("/proc/self/fd"))
    with OwnedFolder(tmp_path) as parent:
        parent.remove_entries("d")
    assert not list(tmp_path.iterdir())
    assert len(os.listdir("/proc/self/fd")) == before


def test_the_kept_entry_is_not_removed(tmp_path: Path) -> None:
    for name in ("kept", "other"):
        (tmp_path / name).write_bytes(b"")
    with OwnedFolder(tmp_path) as folder:
        folder.empty("kept")
    assert os.listdir(tmp_path) == ["kept"]


def test_a_reused_descriptor_removes_nothing(tmp_path, victim):
    with OwnedFolder(tree(tmp_path / "tree", victim)) as folder, opened_folder(victim) as other:
        os.dup2(other, folder.descriptor)
        for removal in (folder.remove, folder.empty, lambda: folder.remove_entries("deep")):
            with pytest.raises(OSError, match="does not belong to bkctl"):
                removal()
    assert_whole(victim)


def test_only_own_names_and_temporary_files_are_removed(tmp_path, victim):
    with OwnedFolder(tree(tmp_path / "tree", victim)) as folder, opened_folder(tmp_path) as parent:
        for removal in (
            lambda: folder.remove_entries(".."),
            lambda: folder.remove_entries("../victim"),
            lambda: remove_reserved(parent, "victim"),
            lambda: remove_temporary(victim),
        ):
            with pytest.raises(OSError, match="does not belong to bkctl"):
                removal()
    assert_whole(victim)


def test_a_failed_close_removes_nothing_beside_a_private_folder(tmp_path, victim, monkeypatch):
    folder, close = PrivateFolder("bkctl-x-", tmp_path, kept="kept"), os.close

    def fail(descriptor):
        close(descriptor)
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(os, "close", fail)
        folder.close()
    folder.leave()
    assert os.listdir(tmp_path) == ["victim"]
    assert_whole(victim)
