"""Tests how the single file unpacks and starts, with a small archive in place of CPython."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from bkctl.errors import UsageError
from bkctl.process.host.single_file import read_single_file, running_single_file
from examples.rescue.payload import sitecustomize
from tests.support.examples.single_file import Host, pack


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_it_unpacks_once_into_a_private_directory(host: Host, shell: str) -> None:
    (host.folder / "link").symlink_to(host.file)
    host.works(host.start(shell, "link"))
    assert list(host.base.iterdir()) == [host.home]
    assert host.base.stat().st_mode & 0o777 == 0o700
    host.tool("tar", "exit 1")
    host.works()


def test_it_unpacks_into_the_cache_directory_by_default(host: Host) -> None:
    host.environment["HOME"] = str(host.folder)
    del host.environment["BKCTL_UNPACK_DIR"]
    host.works()
    assert (host.folder / ".cache/bkctl/unpacked" / host.home.name).is_dir()


@pytest.mark.parametrize("has_flock", [True, False])
def test_several_first_starts_at_once(host: Host, has_flock: bool) -> None:
    if not has_flock:
        host.tool("flock", "exit 127")
    for process in [host.start() for _ in range(4)]:
        host.works(process)
    assert list(host.base.iterdir()) == [host.home]


def test_a_killed_start_leaves_nothing_that_is_used(host: Host) -> None:
    host.tool("tar", 'PATH=/usr/bin:/bin tar "$@"; rm data; kill -9 0')
    killed = subprocess.run([host.file], env=host.environment, start_new_session=True)
    assert killed.returncode == -9
    assert not host.home.exists()
    (host.folder / "tools/tar").unlink()
    host.works()
    assert list(host.base.iterdir()) == [host.home]


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["data", "files", "libexec/check.py", "libexec/bkctl"])
def test_files_that_a_power_failure_emptied_are_unpacked_again(host: Host, name: str) -> None:
    host.works()
    (host.home / name).write_bytes(b"")
    (host.home / "checked").write_text("another boot\n")
    host.works()
    assert (host.home / name).stat().st_size
    assert list(host.base.iterdir()) == [host.home]


@pytest.mark.parametrize("is_cut", [True, False])
def test_a_damaged_file_is_refused(host: Host, is_cut: bool) -> None:
    data = host.file.read_bytes()
    host.file.write_bytes(data[:-20_000] + (b"" if is_cut else bytes(9) + data[-19_991:]))
    assert "is incomplete or damaged; copy it again" in host.refusal()


@pytest.mark.parametrize(
    ("tool", "script", "reason"),
    [
        ("uname", "echo Linux riscv64", "but this host is Linux riscv64"),
        ("getconf", "echo glibc 2.5", "needs glibc 2.17 or later, but this host has glibc 2.5;"),
        ("getconf", "exit 1", "has another C library"),
        ("df", "echo; echo disk 9 9 0 100% /", "(only 0 MiB are free). Set BKCTL_UNPACK_DIR"),
        ("tar", "echo tar: x: No space left on device; exit 2", "(No space left on device)"),
        ("mkdir", "echo mkdir: x: Read-only file system; exit 1", "(Read-only file system)"),
        ("chmod", "", "mounted with noexec"),
    ],
)
def test_an_unsuitable_host_is_explained(host: Host, tool: str, script: str, reason: str) -> None:
    host.tool(tool, script)
    assert reason in host.refusal()


def test_a_directory_that_others_control_is_refused(host: Host) -> None:
    host.base.mkdir()
    host.base.chmod(0o777)
    assert "other users can write to it" in host.refusal()
    if os.geteuid() == 0:
        os.chown(host.base, 12345, 12345)
        assert "belongs to another user" in host.refusal()


def test_only_unused_builds_are_removed(tmp_path: Path) -> None:
    own, old, running, recent = (tmp_path / f"1.{n}-{'a' * 16}" for n in range(4))
    foreign, unpacking = tmp_path / "notes", tmp_path / ".bkctl-partial-1"
    for folder in (own, old, running, recent, foreign, unpacking):
        (folder / "libexec/bkctl").mkdir(parents=True)
        (folder / "lock").touch()
        if folder != recent:
            os.utime(folder / "lock", (0, 0))
    with (running / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        sitecustomize.remove_others(str(own))
    assert set(tmp_path.iterdir()) == {own, running, recent, foreign, unpacking}


def test_the_same_files_give_the_same_bytes(tmp_path: Path) -> None:
    assert pack(tmp_path / "a").read_bytes() == pack(tmp_path / "b").read_bytes()


def test_a_process_finds_its_file_until_that_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = read_single_file(pack(tmp_path, "aarch64", 28))
    assert (file.version, file.machine, file.glibc) == ("1.2.3", "aarch64", (2, 28))
    assert file.unpacked_size > 50_000
    assert running_single_file() is None
    (tmp_path / "link").symlink_to(file.path)
    monkeypatch.setitem(sys._xoptions, "bkctl_file", str(tmp_path / "link"))
    monkeypatch.setitem(sys._xoptions, "bkctl_build", file.build)
    assert running_single_file() == file
    file.path.write_bytes(file.path.read_bytes().replace(file.build.encode(), b"0"))
    assert running_single_file() is None
    file.path.write_text("#!/bin/sh\n")
    assert running_single_file() is None
    with pytest.raises(UsageError, match="is not bkctl's single file"):
        read_single_file(file.path)
