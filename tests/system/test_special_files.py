"""Tests that devices, pipes, directories and huge files are refused in place of small files."""

from __future__ import annotations

import itertools
import os
import re
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.conftest import SampleStore
from tests.support.soak import some

pytestmark = pytest.mark.thorough

SECONDS, MEMORY = 30, 1 << 30


def sparse(path: Path) -> None:
    path.write_bytes(b"")
    os.truncate(path, 5 << 30)


KINDS: dict[str, tuple[Callable[[Path], None], str]] = {
    "zero": (lambda path: path.symlink_to("/dev/zero"), "a device"),
    "sparse": (sparse, "5,368,709,120 bytes; the limit for this file is"),
    "pipe": (os.mkfifo, "a named pipe"),
    "directory": (lambda path: path.mkdir(), "a directory"),
}


def refused(*args: object, **variables: str) -> str:
    """Run bkctl with time and memory limits; assert exit code 2, and return the one-line error."""
    done = subprocess.run(
        [sys.executable, "-m", "bkctl", *map(str, args)],
        capture_output=True,
        text=True,
        timeout=SECONDS,
        env={**os.environ, **variables},
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_DATA, (MEMORY, MEMORY)),
    )
    assert done.returncode == 2, done.stderr
    assert (done.stdout, done.stderr.count("\n")) == ("", 1)
    return done.stderr


def replace(path: Path, kind: str) -> str:
    """Replace `path` with a special file of the type `kind`; return the expected error text."""
    make, says = KINDS[kind]
    path.unlink(missing_ok=True)
    make(path)
    return says


FILES = ("CURRENT", "MANIFEST", "OPTIONS", "file.dict")
OPTIONS = ("--region-map", "--config", "--crypter.key-file", "gcs")


def each_with_another_kind(names: tuple[str, ...]) -> list[tuple[str, str]]:
    """Pair each file name with one type of special file, or in `make soak` with every type."""
    pairs = list(itertools.product(names, KINDS))
    usual = list(zip(names, KINDS, strict=True))
    return some(*usual, soak=tuple(pair for pair in pairs if pair not in usual))


@pytest.mark.parametrize(("file", "kind"), each_with_another_kind(FILES))
def test_special_files_in_a_store_are_refused(
    file: str, kind: str, sample_store: SampleStore
) -> None:
    found = sorted(sample_store.path.glob(f"{file}*"))
    path = found[-1] if found else sample_store.path / file
    says = replace(path, kind)
    told = refused("ranges", "--db", sample_store.path, "--region-map", "none")
    assert re.search(rf"{re.escape(str(path))}: [\w ']*cannot be read", told)
    assert says in told


@pytest.mark.parametrize("kind", some("pipe", soak=("zero", "directory")))
def test_an_sst_file_and_the_lock_of_a_store(kind: str, sample_store: SampleStore) -> None:
    replace(sample_store.path / "LOCK", kind)
    path = min(sample_store.path.glob("*.sst"))
    says = replace(path, kind)
    told = refused("ranges", "--db", sample_store.path, "--region-map", "none")
    assert f"{path}: cannot be read" in told
    assert says in told


@pytest.mark.parametrize("kind", some("pipe", soak=("zero", "sparse", "directory")))
def test_the_identity_file_is_not_read(kind: str, sample_store: SampleStore) -> None:
    replace(sample_store.path / "IDENTITY", kind)
    done = subprocess.run(
        [
            *(sys.executable, "-m", "bkctl", "ranges", "--db", str(sample_store.path)),
            *("--region-map", str(sample_store.region_map)),
        ],
        capture_output=True,
        timeout=SECONDS,
    )
    assert done.returncode == 0


@pytest.mark.parametrize(("option", "kind"), each_with_another_kind(OPTIONS))
def test_special_files_named_by_options_are_refused(
    option: str, kind: str, sample_store: SampleStore, tmp_path: Path
) -> None:
    path = tmp_path / "named"
    says = replace(path, kind)
    if option == "gcs":
        done = subprocess.run(
            [
                *(sys.executable, "-m", "bkctl", "list"),
                *("--storage", f"gcs://bucket?credentials-file={path}"),
            ],
            capture_output=True,
            text=True,
            timeout=SECONDS,
        )
        assert (done.returncode, done.stderr.count("\n")) == (1, 1)
        assert "the credentials file cannot be used (" in done.stderr
        assert says in done.stderr
        return
    given = {"--db": sample_store.path, "--storage": tmp_path / "r", "--region-map": "none"}
    if option == "--crypter.key-file":
        given["--crypter.method"] = "aes128-ctr"
    args = [arg for pair in (given | {option: path}).items() for arg in pair]
    told = refused("backup", *args)
    assert str(path) in told
    assert says in told
    assert not list((tmp_path / "r").rglob("*"))


@pytest.mark.parametrize("kind", some("pipe", soak=("zero", "sparse", "directory")))
def test_a_special_file_as_the_default_configuration_is_refused(kind: str, tmp_path: Path) -> None:
    says = replace(tmp_path / "bkctl.toml", kind)
    done = subprocess.run(
        [sys.executable, "-m", "bkctl", "tso"],
        capture_output=True,
        text=True,
        timeout=SECONDS,
        cwd=tmp_path,
    )
    assert (done.returncode, done.stdout) == (2, "")
    assert says in done.stderr


def test_config_dev_null_disables_the_configuration_file(tmp_path: Path) -> None:
    (tmp_path / "bkctl.toml").write_text("no-such-option = 1")
    done = subprocess.run(
        [sys.executable, "-m", "bkctl", "tso", "--config", os.devnull],
        capture_output=True,
        timeout=SECONDS,
        cwd=tmp_path,
    )
    assert done.returncode == 0
