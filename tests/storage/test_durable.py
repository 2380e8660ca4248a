"""Each change to a local storage reaches the disk in an order that survives a power failure."""

import errno
import os
import re
import stat
from pathlib import Path

import pytest

from bkctl.errors import ReadError, StorageError
from bkctl.storage import base
from bkctl.storage.local import LocalStorage, os_failure


@pytest.fixture
def storage(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    storage = LocalStorage(tmp_path / "r")
    storage.write("d/old", b"old")
    Path("file").write_bytes(b"new")
    return storage


@pytest.fixture
def synced(storage, tmp_path, monkeypatch):
    """List what each fsync makes durable: a file's bytes, or a directory's name and entries."""
    found = []

    def fsync(descriptor):
        path = Path(f"/proc/self/fd/{descriptor}")
        if path.is_dir():
            found.append(f"{path.resolve().name}: {' '.join(sorted(os.listdir(path)))}")
        else:
            assert not path.resolve().name.endswith(("new", "old")), "it has its final name"
            found.append(path.read_bytes())

    monkeypatch.setattr(os, "fsync", fsync)
    return found


def refuse(monkeypatch, function, code, when=lambda *arguments: True):
    real = getattr(os, function)

    def failing(*arguments, **options):
        if when(*arguments):
            raise OSError(code, os.strerror(code))
        return real(*arguments, **options)

    monkeypatch.setattr(os, function, failing)


CHANGES = {
    "d/new: cannot be written": lambda s: s.write("d/new", b"new"),
    "d/new: cannot be created": lambda s: s.create("d/new", b"new"),
    "d/new: cannot be saved from file": lambda s: s.save_file("d/new", Path("file")),
    "d/new: cannot be saved": lambda s: s.save_files("d", {"new": Path("file")}),
    "d/old: cannot be replaced or removed": lambda s: s.exchange("d/old", b"old", b"new"),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("is_limited", [False, True])
def test_the_data_is_synced_before_its_name(storage, synced, monkeypatch, change, is_limited):
    if is_limited:
        refuse(monkeypatch, "link", errno.EPERM)
        refuse(monkeypatch, "rename", errno.EXDEV, lambda old, new: old == Path("file"))
    CHANGES[change](storage)
    count = 2 if is_limited and "saved" in change else 1
    assert synced == [b"new"] * count + ["d: new old" if "new" in change else "d: old"] * count
    assert storage.read(change[:5]) == b"new"
    assert not Path("r", change[:5]).stat().st_mode & stat.S_IXUSR
    assert Path("file").exists() != ("saved" in change)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("calls", [["fsync"], ["rename", "link"], ["open"]])
def test_a_failed_change_is_named_and_leaves_nothing(storage, monkeypatch, change, calls):
    with monkeypatch.context() as patch:
        for call in calls:
            refuse(patch, call, errno.ENOSPC)
        with pytest.raises(base.NoSpaceError, match=re.escape(f"{storage.url}: {change}")):
            CHANGES[change](storage)
    assert (os.listdir("r/d"), storage.read("d/old")) == (["old"], b"old")


def test_a_failed_copy_keeps_its_source(storage, monkeypatch):
    refuse(monkeypatch, "rename", errno.EXDEV)
    with pytest.raises(StorageError):
        storage.save_file("d/new", Path("file"))
    assert (os.listdir("r/d"), Path("file").read_bytes()) == (["old"], b"new")


@pytest.mark.parametrize("has_links", [True, False])
def test_conflicts_name_the_object(storage, monkeypatch, has_links):
    if not has_links:
        refuse(monkeypatch, "link", errno.EPERM)
    with pytest.raises(base.AlreadyExistsError, match=re.escape(f"{storage.url}: d/old:")):
        storage.create("d/old", b"new")
    for name, old in ("d/old", b"ol"), ("d/old", b"older"), ("d/none", b""):
        with pytest.raises(base.ChangedError, match=re.escape(f"{storage.url}: {name}:")):
            storage.exchange(name, old, None)
    with pytest.raises(StorageError, match=re.escape(f"{storage.url}: d/new: r is") + ".*only"):
        storage.save_file("d/new", Path("r"))
    assert (os.listdir("r/d"), storage.read("d/old")) == (["old"], b"old")


def test_removals_are_synced(storage, synced):
    storage.delete_all(["d/none", "none/none"])
    assert synced == []
    storage.exchange("d/old", b"old", None)
    assert (synced, os.listdir("r")) == (["d: "], [])
    for name in "a/b/1", "a/b/2", "c":
        storage.write(name, b"")
    synced.clear()
    storage.delete_all(["a/b/1", "a/b/2", "c"])
    assert synced == ["b: ", "r: "]


@pytest.mark.parametrize(("names", "named"), [(["d/old"], "d/old"), (["d/old", "d/x"], "d")])
def test_a_failed_removal_is_named(storage, monkeypatch, names, named):
    refuse(monkeypatch, "unlink", errno.EIO)
    with pytest.raises(StorageError, match=f": {named}: cannot be deleted"):
        storage.delete_all(names)


def test_new_directories_are_synced_from_the_top(storage, synced, tmp_path):
    LocalStorage(tmp_path / "r/a/b").write("c/new", b"x")
    assert synced == ["r: a d", "a: b", "b: c", b"x", "c: new"]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize(("name", "is_shared"), [("bkctl.lock", True), ("data", False)])
def test_root_gives_only_shared_files_to_the_owner(storage, name, is_shared):
    os.chown("r", 7, 7)
    zeros = bytes(1 << 16)
    for change in storage.create, storage.write, lambda *both: storage.exchange(*both, zeros):
        change(name, zeros)
        status = Path("r", name).stat()
        assert (status.st_uid == 7, status.st_blocks == 0) == (is_shared, is_shared)
        assert storage.read(name) == zeros


@pytest.mark.parametrize(
    ("code", "what", "kind"),
    [
        (errno.EIO, "read", base.UnreadableFileError),
        (errno.EIO, "listed", ReadError),
        (errno.ESTALE, "read", ReadError),
        (errno.EIO, "written", StorageError),
        (errno.EDQUOT, "written", base.NoSpaceError),
        (errno.EACCES, "read", base.DeniedError),
        (errno.EMFILE, "read", base.UnavailableError),
        (errno.ENOENT, "read", base.NotFoundError),
        (None, "read", StorageError),
    ],
)
def test_each_error_has_its_class(code, what, kind):
    cause = OSError(code, "") if code else OSError("odd")
    error = os_failure("url", "a.sst", f"cannot be {what}", cause)
    start, advice = str(error).split("; ", 1)
    assert type(error) is kind
    assert os_failure("url", "backupmeta", f"cannot be {what}", cause).kind == "storage"
    assert start == f"url: a.sst: cannot be {what} ({os.strerror(code) if code else 'odd'})"
    assert (advice == "check the path and the file system") == (code in (errno.ENOENT, None))


def test_another_run_may_create_the_root_first(tmp_path, monkeypatch):
    mkdir = Path.mkdir
    monkeypatch.setattr(Path, "mkdir", lambda *arguments: [mkdir(*arguments) for _ in range(2)])
    LocalStorage(tmp_path / "new").write("a", b"x")
    assert (tmp_path / "new/a").read_bytes() == b"x"
