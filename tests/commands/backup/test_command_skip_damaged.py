"""Test `--skip-damaged` and `--partial` on the command line."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.backup.layered import LayeredStore
from tests.restore.rows import rows_of
from tests.support.console import bkctl
from tests.support.source.sst_files import sst_files

pytestmark = pytest.mark.thorough

OPTIONS = ("--region-map", "none", "--end-ts", "1500")


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    """A store with a flipped bit in its largest file."""
    store = tmp_path / "store"
    layered = LayeredStore(store, "none", 4000, random.Random(1))
    layered.fill()
    layered.close()
    largest = max(sst_files(store), key=lambda path: path.stat().st_size)
    data = bytearray(largest.read_bytes())
    data[len(data) // 3] ^= 1
    largest.write_bytes(data)
    return store


def test_a_partial_backup_is_used_only_on_request(damaged: Path, tmp_path: Path) -> None:
    repository = ("--storage", tmp_path / "repo")
    strict = bkctl("backup", "--db", damaged, *OPTIONS, *repository)
    assert strict.code in (1, 3)
    assert "--skip-damaged" in strict.stderr
    salvaged = bkctl(
        "backup", "--db", damaged, *OPTIONS, *repository, "--skip-damaged", "--name", "x", "--json"
    )
    assert salvaged.code == 8, salvaged.stderr
    report = salvaged.document
    assert (report["name"], report["status"]) == ("x-partial", "partial")
    assert ".sst: at offset" in report["lost"][0]["reason"]
    lost_key = report["lost"][0]["start_key"]

    target = tmp_path / "restored"
    assert (
        "has no complete backup; to use the partial backup x-partial,"
        in bkctl("restore", *repository, "--to", target).stderr
    )
    refused = bkctl("restore", "x-partial", *repository, "--to", target)
    assert (refused.code, "--partial" in refused.stderr) == (2, True)
    assert bkctl("restore", "x-partial", "--partial", *repository, "--to", target).code == 8
    assert len(rows_of(target)) == report["total_kvs"]

    assert bkctl("verify", "x-partial", "--level", "deep", *repository).code == 0
    assert "partial" in bkctl("list", *repository).stdout
    assert ".sst: at offset" in bkctl("show", "x-partial", *repository).stdout
    unknown = bkctl("get", lost_key, "x-partial", *repository)
    assert (unknown.code, "lost in the corrupt store" in unknown.stderr) == (3, True)
    assert bkctl("merge", "x-partial", *repository).code == 2
    assert bkctl("prune", "--keep-last", 1, *repository).code == 0
    assert (tmp_path / "repo" / "x-partial" / "backupmeta").exists()


def test_a_partial_backup_is_never_a_base_backup(damaged: Path, tmp_path: Path) -> None:
    repository = ("--storage", tmp_path / "repo")
    assert bkctl("backup", "--db", damaged, *OPTIONS, *repository, "--skip-damaged").code == 8
    again = ("backup", "--db", damaged, "--region-map", "none", "--end-ts", 1800, *repository)
    for options in (("--incremental",), ("--start-ts", 1500)):
        refused = bkctl(*again, *options, "--skip-damaged")
        assert (refused.code, "incremental" in refused.stderr) == (2, True)
    assert "because there is no earlier backup" in bkctl(*again, "--incremental").stdout


def test_a_valid_store_gives_a_normal_backup(tmp_path: Path) -> None:
    layered = LayeredStore(tmp_path / "store", "lz4", 100, random.Random(1))
    layered.fill()
    layered.close()
    repository = tmp_path / "repo"
    options = ("--db", tmp_path / "store", *OPTIONS, "--storage", repository, "--name", "x")
    assert bkctl("backup", *options, "--skip-damaged").code == 0
    assert (repository / "x" / "backupmeta").exists()
