"""Test the output and exit codes of `bkctl show`."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.regions.region_map import SkippedRegion
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import KeyRange, RangeError
from bkctl.storage.local import LocalStorage
from examples.make_store import MID_TS
from tests.conftest import SampleStore
from tests.support.console import bkctl
from tests.support.real_stores import raw_backup, truth
from tests.support.repository.reports import report


@pytest.fixture
def repository(own_chain: Path) -> Path:
    return own_chain


def test_a_backup_is_shown_in_full(repository: Path, sample_store: SampleStore) -> None:
    outcome = bkctl("show", "full", "--storage", repository)
    assert outcome.code == 0
    told = outcome.stdout
    assert told.startswith("full: complete\n")
    assert f"(TSO {MID_TS})" in told
    assert "txn (br restore txn of br 7.1 or newer)\n" in told
    assert f"{sample_store.made.full_at_mid.kvs:,} kvs" in told
    for heading in ("cf ", "region  epoch", "file "):
        assert f"\n{heading}" in told
    assert "ZSTD, format version 4, crc32c" in told
    assert "8 of 8 ranges done" in told


def test_the_newest_backup_is_shown_with_its_chain(repository: Path) -> None:
    for arguments in ((), ("latest",)):
        outcome = bkctl("show", *arguments, "--storage", repository)
        assert outcome.stdout.startswith("incr: complete")
        assert "full → incr" in outcome.stdout


def test_one_json_document(repository: Path, sample_store: SampleStore) -> None:
    document = bkctl("show", "full", "--storage", repository, "--json").document
    made = sample_store.made.full_at_mid
    assert (document["total_kvs"], document["total_bytes"]) == (made.kvs, made.bytes)
    assert document["chain"] == ["full"]
    assert document["br"] == "txn"
    assert sum(family["total_kvs"] for family in document["families"]) == made.kvs
    assert sum(region["total_kvs"] for region in document["regions"]) == made.kvs
    assert {family["cf"] for family in document["families"]} == {"default", "write"}
    assert document["table_format"] == {"codec": "ZSTD", "format_version": 4, "checksum": "crc32c"}
    assert document["report"]["status"] == "ok"
    assert document["compression_ratio"] == round(made.bytes / document["size"], 2)
    sizes = [entry["size"] for entry in document["largest_files"]]
    assert sizes == sorted(sizes, reverse=True)


def test_a_failed_run_shows_its_errors_skipped_regions_and_gaps(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path / "repo")
    backup_dir = BackupDir(storage, "b")
    backup_dir.claim(b'{"host": "box", "pid": 42}')
    backup_dir.write_report(
        report(
            "b",
            status="failed",
            errors=(RangeError(3, b"a", b"b", "key_is_locked", "key 61 is locked"),),
            skipped=(SkippedRegion(9, "no peer here"),),
            gaps=(KeyRange(b"m", b"n"),),
        )
    )
    told = bkctl("show", "b", "--storage", storage.url).stdout
    assert told.startswith("b: unfinished\n")
    assert "started  by host box, pid 42" in told
    assert "region 3: key_is_locked: key 61 is locked" in told
    assert "skipped region 9: no peer here" in told
    assert "no region covered m to n" in told


def test_a_single_backup_of_br_is_shown() -> None:
    real = raw_backup()
    size = truth("rawkv-v1")["raw"]["total_bytes"]
    told = bkctl("show", "--storage", real).stdout
    assert "k to l of default" in told
    stored = sum(path.stat().st_size for path in real.rglob("*.sst"))
    assert f"ratio {size / stored:.2f}" in told
    document = bkctl("show", "br-raw", "--storage", real, "--json").document
    assert (document["files"], document["total_kvs"], document["total_bytes"]) == (2, 1000, size)
    assert document["raw_ranges"] == [{"start_key": "6B", "end_key": "6C", "cf": "default"}]
    assert document["report"] is None


def test_a_backup_with_a_missing_file_is_still_shown(repository: Path) -> None:
    for path in (repository / "full").glob("*.sst"):
        path.unlink()
    outcome = bkctl("show", "full", "--storage", repository)
    assert outcome.code == 0
    assert "is missing" in outcome.stdout


def test_an_unknown_backup_is_exit_2(repository: Path) -> None:
    outcome = bkctl("show", "ful", "--storage", repository)
    assert (outcome.code, outcome.stdout) == (2, "")
    assert "did you mean full?" in outcome.stderr
