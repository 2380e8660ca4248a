"""Test that running out of memory, disk space or open files is named, and not called corruption."""

from __future__ import annotations

import os
import re
import resource
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.conftest import SampleStore
from tests.support.console import bkctl
from tests.support.soak import some

pytestmark = pytest.mark.thorough

MIB = 1 << 20


def limited(
    kind: int, most: int, *args: object, by: tuple[str, ...] = ()
) -> subprocess.CompletedProcess[str]:
    """Run bkctl with the resource limit `kind` set to `most`, under the command prefix `by`."""
    return subprocess.run(
        [*by, sys.executable, "-m", "bkctl", *map(str, args)],
        capture_output=True,
        text=True,
        timeout=60,
        preexec_fn=lambda: resource.setrlimit(kind, (most, most)),
    )


def backing_up(store: SampleStore, repository: Path) -> tuple[object, ...]:
    return (
        *("backup", "--db", store.path, "--region-map", store.region_map, "--jobs", 1),
        *("--storage", repository, "--progress", "none"),
    )


@pytest.mark.parametrize("mebibytes", [200, 350])
def test_little_memory(
    sample_store: SampleStore, sample_chain: Path, tmp_path: Path, mebibytes: int
) -> None:
    for args in (
        backing_up(sample_store, tmp_path / "other"),
        ("restore", "latest", "--storage", sample_chain, "--to", tmp_path / "to"),
    ):
        ended = limited(resource.RLIMIT_AS, mebibytes * MIB, *args)
        assert "Traceback" not in ended.stderr
        assert ended.returncode in (0, 1, 3), ended.stdout + ended.stderr
        if ended.returncode:
            assert f"not enough memory (ulimit -v is {mebibytes} MiB)" in ended.stderr or (
                "no more processes or threads can be started" in ended.stderr
            )
            assert not re.search("damaged|corrupt", ended.stdout + ended.stderr)
            assert "is corrupt" not in ended.stdout + ended.stderr


@pytest.mark.parametrize("most", [16, 24])
def test_few_open_files(
    sample_store: SampleStore, sample_chain: Path, tmp_path: Path, most: int
) -> None:
    for args in (
        backing_up(sample_store, tmp_path / "other"),
        ("restore", "latest", "--storage", sample_chain, "--to", tmp_path / "to"),
    ):
        ended = limited(resource.RLIMIT_NOFILE, most, *args)
        assert "Traceback" not in ended.stderr
        if ended.returncode:
            assert not re.search("damaged|corrupt", ended.stdout + ended.stderr)
            assert "is corrupt" not in ended.stdout + ended.stderr
            assert "ulimit -n" in ended.stderr


@pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("setpriv") is None, reason="becomes a user whom limits bind"
)
@pytest.mark.parametrize("most", some(3, 8, soak=(7, 10)))
def test_few_processes(
    sample_store: SampleStore, sample_chain: Path, tmp_path: Path, most: int
) -> None:
    user = str(54_300 + most)  # processes are counted for each user
    rights = ("--inh-caps", "-all,+dac_override", "--ambient-caps", "-all,+dac_override")
    for args in (
        (*backing_up(sample_store, tmp_path / "other"), "--skip-damaged"),
        ("restore", "latest", "--storage", sample_chain, "--to", tmp_path / "to"),
    ):
        by = ("setpriv", "--reuid", user, *rights)
        ended = limited(resource.RLIMIT_NPROC, most, *args, by=by)
        assert "Traceback" not in ended.stderr
        if ended.returncode:
            assert "no more processes or threads can be started" in ended.stderr
            assert not re.search("damaged|corrupt", ended.stdout + ended.stderr)
            assert "is corrupt" not in ended.stdout + ended.stderr


@pytest.fixture
def full_disk(tmp_path: Path) -> Iterator[Callable[[str], Path]]:
    """Provide a function that mounts a tmpfs of a given size, or skips the test if it cannot."""
    mounted: list[Path] = []

    def mount(size: str) -> Path:
        path = tmp_path / f"disk{len(mounted)}"
        path.mkdir()
        made = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(path)], capture_output=True
        )
        if made.returncode:
            pytest.skip("no disk can be mounted here")
        mounted.append(path)
        return path

    yield mount
    for path in mounted:
        subprocess.run(["umount", "-l", str(path)], check=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a small disk")
def test_a_full_disk(
    sample_store: SampleStore, sample_chain: Path, full_disk: Callable[[str], Path]
) -> None:
    disk = full_disk("24k")
    for args in (
        backing_up(sample_store, disk / "repo"),
        ("restore", "latest", "--storage", sample_chain, "--to", disk / "to"),
    ):
        outcome = bkctl(*args)
        assert outcome.code in (1, 3)
        assert str(disk) in outcome.stderr
        assert "no space" in outcome.stderr.lower()
        assert not re.search("damaged|corrupt", outcome.stdout + outcome.stderr)
        assert "is corrupt" not in outcome.stdout + outcome.stderr
