"""Test keys that come from a pipe, and key files inside a repository."""

from __future__ import annotations

import os
from pathlib import Path
from threading import Thread

import pytest

from bkctl.codec.encryption.cipher import read_key
from bkctl.errors import UsageError
from bkctl.storage.local import LocalStorage
from tests.repository.repositories import publish
from tests.support.console import bkctl
from tests.support.repository.schedules import ts

KEY = bytes(range(16))


def key_in(path: Path) -> bytes:
    return read_key("--crypter.key", None, path, pytest.fail)


def test_the_key_of_an_anonymous_pipe_can_be_read_twice() -> None:
    reader, writer = os.pipe()
    os.write(writer, f"{KEY.hex()}\n".encode())
    os.close(writer)
    with open(reader, "rb"):
        assert [key_in(Path(f"/dev/fd/{reader}")) for _ in range(2)] == [KEY, KEY]


def test_a_named_pipe_gives_a_key(tmp_path: Path) -> None:
    os.mkfifo(path := tmp_path / "key", 0o600)
    Thread(target=path.write_text, args=(KEY.hex(),), daemon=True).start()
    assert key_in(path) == KEY


@pytest.mark.parametrize(("content", "says"), [(b"", "nothing was written"), (b"0" * 4098, "many")])
def test_a_pipe_without_a_key_is_refused(content: bytes, says: str) -> None:
    reader, writer = os.pipe()
    os.write(writer, content)
    os.close(writer)
    with open(reader, "rb"), pytest.raises(UsageError, match=says):
        key_in(Path(f"/dev/fd/{reader}"))


@pytest.mark.parametrize(
    ("words", "file", "code", "is_reported"),
    [
        ("backup --db db --storage repo", "repo/key", 2, True),
        ("backup --db db --storage repo", "link", 2, True),
        ("merge --storage repo", "repo/key", 2, True),
        ("copy other repo", "repo/key", 2, True),
        ("copy repo other", "repo/key", 0, True),
        ("list --storage repo", "repo/key", 0, True),
        ("list --storage repo", "repo.key", 0, False),
    ],
)
def test_no_backup_is_written_beside_its_key(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    words: str,
    file: str,
    code: int,
    is_reported: bool,
) -> None:
    monkeypatch.chdir(tmp_path)
    publish(LocalStorage(tmp_path / "repo"), tmp_path, "a", 0, ts(1), files=1)
    for path in Path("repo/key"), Path("repo.key"):
        path.write_text(KEY.hex())
        path.chmod(0o600)
    Path("link").symlink_to("repo/key")
    done = bkctl(*words.split(), "--crypter.method", "aes128-ctr", "--crypter.key-file", file)
    assert (done.code, "inside the repository" in done.stderr) == (code, is_reported), done.stderr
