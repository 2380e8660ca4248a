"""Tests that unfinished backups and merges of earlier releases resume with the correct result.

They were interrupted by SIGKILL or SIGTERM, or exited with code 4 because of a transaction lock.
See `test_stored` for how the data was created.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.regions.plan import make_plan
from bkctl.regions.region_map import whole_key_space
from bkctl.repository.backup_dir.checkpoint import read_checkpoints
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.source.checkpoints import keep_finished
from bkctl.storage.url import open_storage, parse_storage
from tests.support.console import bkctl
from tests.support.raft.choices import replica_status
from tests.support.take_backup import files_of
from tests.system.compatibility.make import CIPHER
from tests.system.compatibility.stored import RELEASES, Stored, scanned

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

Fresh = Callable[..., Any]


@pytest.fixture(scope="module", params=RELEASES)
def stored(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Stored:
    """Return the test data that an earlier release wrote, which tests must not change."""
    return Stored(request.param, tmp_path_factory.mktemp(request.param))


@pytest.fixture
def unfinished(stored: Stored, tmp_path: Path) -> Path:
    """Return a modifiable repository with two published backups and later, interrupted ones."""
    return shutil.copytree(stored.folder / "unfinished", tmp_path / "unfinished")


@pytest.fixture(scope="module")
def fresh(stored: Stored, tmp_path_factory: pytest.TempPathFactory) -> Fresh:
    """Return a function that takes an uninterrupted backup of the store, and returns its `sums`."""

    @cache
    def take(end: str, *more: str) -> tuple[object, ...]:
        repository = tmp_path_factory.mktemp("repository")
        if "--incremental" in more:
            shutil.copytree(stored.folder / "chain", repository, dirs_exist_ok=True)
            shutil.rmtree(repository / "third")
        done = stored.backup(repository, "fresh", end, *more)
        assert done.code == 0, done.stderr
        return sums(done.document)

    return take


def sums(report: Any) -> tuple[object, ...]:
    """Return the time range, base, totals, checksum and covered keys from a backup's report."""
    fields = ("start_ts", "end_ts", "base", "total_kvs", "total_bytes", "crc64xor", "covered")
    return tuple(report[name] for name in fields)


def finished_files(backup: Path) -> set[str]:
    """Return the names of the SST files that a backup's checkpoint lists."""
    records = [path.read_text() for path in backup.glob("checkpoint/*.json")]
    return set(re.findall(r"\w+\.sst", "".join(records)))


@pytest.mark.parametrize(
    ("name", "end", "more"),
    [
        ("killed", "third", ()),
        ("killed-encrypted", "third", CIPHER),
        ("stopped", "third", ("--incremental",)),
        ("locked", "last", ("--incremental", "--resolve-locks")),
        ("killed-raw", "second", ("--raw",)),
    ],
)
def test_an_interrupted_backup_is_resumed(
    name: str, end: str, more: tuple[str, ...], stored: Stored, unfinished: Path, fresh: Fresh
) -> None:
    # Newer releases encrypt and authenticate an encrypted backup's checkpoints.
    is_sealed = not all(e.read_bytes().isascii() for e in unfinished.glob(f"{name}/checkpoint/*"))
    stored_files = {path.name for path in (unfinished / name).glob("*.sst")}
    finished = stored_files if is_sealed else finished_files(unfinished / name)
    done = stored.backup(unfinished, name, end, "--resume", *more)
    assert done.code == 0, done.stderr
    assert finished
    if is_sealed:
        assert done.document["resumed"] > 0
        assert finished & {path.name for path in (unfinished / name).iterdir()}
    elif more == CIPHER:  # Its checkpoints are not authenticated, so their ranges are read again.
        assert done.document["resumed"] == 0
        assert finished.isdisjoint(path.name for path in (unfinished / name).iterdir())
    else:
        assert done.document["resumed"] > 0
        assert finished <= {file.name for file in files_of(unfinished, name)}
    assert sums(done.document) == fresh(end, *more)
    key = CIPHER if more == CIPHER else ()
    held = stored.pairs(end, "raw" if "--raw" in more else "store")
    assert scanned(unfinished, name, *key) == held


@pytest.mark.parametrize("stored", RELEASES[:1], indirect=True)
def test_keys_that_the_base_does_not_cover_are_backed_up_in_full(
    stored: Stored, tmp_path: Path
) -> None:
    repository = shutil.copytree(stored.folder / "gaps", tmp_path / "gaps")
    window = ("--start-ts", stored.end_ts("first"), "--no-resolve-locks")
    begun = stored.backup(repository, "b", "last", *window)
    assert (begun.code, begun.document["base"]) == (4, "first")
    done = stored.backup(repository, "b", "last", "--incremental", "--resume", "--resolve-locks")
    assert (done.code, done.document["base"]) == (0, "first"), done.stderr
    assert done.document["resumed"] == done.document["ranges"]["total"] - 1
    assert scanned(repository, "b") == stored.pairs("last")


@pytest.mark.parametrize("stored", ["bbbd2fd"], indirect=True)
def test_a_range_for_which_the_raft_log_has_more_is_read_again(unfinished: Path) -> None:
    """Where the release did not read that log, acknowledged writes would be missing."""
    ranges = make_plan(None, b"", b"", whole_key_space(), False).ranges
    with open_storage(parse_storage(str(unfinished))) as storage:
        first, second = read_checkpoints(storage, "killed")
        told = [
            replica_status(start_key=encode(second.start_key), applied=7, applied_to=7),
            replica_status(end_key=encode(first.end_key), applied=5, applied_to=7),
        ]
        kept = keep_finished(storage, BackupDir(storage, "killed"), ranges, False, told)
    assert kept == [second]


def test_an_interrupted_merge_is_resumed(stored: Stored, unfinished: Path) -> None:
    finished = finished_files(unfinished / "killed-merge")
    merge = ("merge", "second", "--storage", unfinished, "--jobs", 1, "--json")
    done = bkctl(*merge, "--name", "killed-merge", "--resume")
    assert done.code == 0, done.stderr
    assert done.document["resumed"] > 0
    assert finished
    assert finished <= {file.name for file in files_of(unfinished, "killed-merge")}
    fresh = bkctl(*merge, "--name", "fresh")
    assert sums(done.document) == sums(fresh.document)
    assert scanned(unfinished, "killed-merge") == stored.pairs("second")
