"""Test end-to-end backups of real stores: checksums, gapless file ranges and corruption."""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
from rocksdict import IngestExternalFileOptions, Options, Rdict

from bkctl.backup.pipeline import take_backup
from bkctl.codec.memcomparable import decode
from bkctl.errors import UsageError
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.sst.write.writer import Compression
from examples.tikv_store import TikvStore
from tests.support.backup.store_copies import copy
from tests.support.backup_model import History
from tests.support.forked import started
from tests.support.generated_stores import generated_stores
from tests.support.oracles import (
    OracleLine,
    bench_tool,
    independent_stores,
    read_oracle,
    require_shared,
    require_tool,
)
from tests.support.soak import some
from tests.support.take_backup import Quiet, backup, cut_short, files_of, request

STORES = ["mvcc-short", "mvcc-long"]
ALL = tuple(itertools.product(STORES, ["zstd", "lz4", "snappy", "none"], [1, 2]))
USUAL = (
    *(("mvcc-short", "lz4", 2), ("mvcc-short", "none", 1)),
    *(("mvcc-long", "zstd", 2), ("mvcc-long", "snappy", 1)),
)


def assert_exact(report: Report, line: OracleLine) -> None:
    assert report.status == "ok"
    assert (report.total_kvs, report.total_bytes, report.crc64xor) == (
        line.kvs,
        line.bytes,
        line.crc64xor,
    )


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "codec", "jobs"),
    some(*USUAL, soak=tuple(each for each in ALL if each not in USUAL)),
)
def test_every_oracle_line_is_reproduced(name: str, codec: str, jobs: int, tmp_path: Path) -> None:
    stores = independent_stores()
    sstsum = bench_tool("sstsum")
    for line in read_oracle(stores / f"{name}.oracle"):
        repository = tmp_path / f"{line.start_ts}-{line.end_ts}"
        report = backup(
            stores / name,
            repository,
            start_ts=line.start_ts,
            end_ts=line.end_ts,
            jobs=jobs,
            compression=Compression(codec),
        )
        assert_exact(report, line)
        files = sorted(map(str, repository.glob("*/*.sst")))
        assert len(files) == report.files
        if files:
            told = subprocess.run([sstsum, "txn", *files], capture_output=True, check=True)
            assert [int(word) for word in told.stdout.split()[:6]] == [
                line.kvs,
                line.bytes,
                line.crc64xor,
                line.puts,
                line.deletes,
                line.default_kvs,
            ]


@pytest.mark.thorough
@pytest.mark.parametrize("codec", ["zstd", "lz4", "snappy", "none"])
def test_older_rocksdb_reads_and_ingests_the_files(codec: str, tmp_path: Path) -> None:
    sst_dump, ldb = require_tool("sst_dump"), require_tool("ldb")
    stores = generated_stores()
    line = read_oracle(stores / "mvcc-long.oracle")[3]
    repository = tmp_path / "repo"
    backup(stores / "mvcc-long", repository, end_ts=line.end_ts, compression=Compression(codec))
    target = tmp_path / "db"
    ingested = 0
    for file in repository.glob("*/*.sst"):
        checked = subprocess.run(
            [sst_dump, f"--file={file}", "--command=verify"], capture_output=True, text=True
        )
        assert checked.returncode == 0, checked.stdout
        assert "corrupt" not in (checked.stdout + checked.stderr).lower()
        # ldb takes files into the default family only, so one family's files are enough here.
        if file.name.endswith("_write.sst"):
            subprocess.run(
                [ldb, f"--db={target}", "--create_if_missing", "ingest_extern_sst", str(file)],
                check=True,
                capture_output=True,
            )
            ingested += 1
    scanned = subprocess.run(
        [ldb, f"--db={target}", "scan", "--hex", "--no_value"], capture_output=True, check=True
    )
    assert ingested
    assert len(scanned.stdout.split(b"\n")) - 1 == line.kvs


@pytest.mark.thorough
@pytest.mark.parametrize("name", STORES)
def test_small_files_cover_their_ranges_exactly(name: str, tmp_path: Path) -> None:
    stores = generated_stores()
    line = read_oracle(stores / f"{name}.oracle")[3]
    repository = tmp_path / "repo"
    report = backup(
        stores / name,
        repository,
        end_ts=line.end_ts,
        name="b",
        sst_max_size=50_000,
        jobs=2,
    )
    assert_exact(report, line)
    family = "write"
    files = sorted(
        (file for file in files_of(repository, "b") if file.cf == family),
        key=lambda file: file.start_key,
    )
    assert len(files) > 8 or name == "mvcc-long"
    for before, after in itertools.pairwise(files):
        assert before.end_key == after.start_key
    assert files[0].start_key == b""
    assert files[-1].keys.end_key == b""


def test_files_are_split_only_between_batches(tmp_path: Path) -> None:
    stores = generated_stores()
    line = read_oracle(stores / "mvcc-short.oracle")[3]
    repository = tmp_path / "repo"
    backup(stores / "mvcc-short", repository, end_ts=line.end_ts, name="b", sst_max_size=1)
    files = [file for file in files_of(repository, "b") if file.cf == "write"]
    starts = {bytes.fromhex(r["start_key"]) for r in _regions(stores / "mvcc-short")}
    for file in files:
        is_last = file.keys.end_key in {b"", *(decode(s) for s in starts if s)}
        assert is_last or file.total_kvs == 1024


def test_file_ends_after_the_default_cf_value_that_fills_it(tmp_path: Path) -> None:
    sstsum = bench_tool("sstsum")
    history, limit = History(), 20_000
    for i in range(700):
        key = b"k%05d" % i
        history.must_prewrite_put(key, b"%05d" % i * (1 if i % 3 else 200), key, 10)
        history.must_commit(key, 10, 11)
    with TikvStore(tmp_path / "store") as tikv:
        history.replay(tikv)
    report = backup(tmp_path / "store", tmp_path / "r", end_ts=20, name="b", sst_max_size=limit)
    assert (report.status, report.crc64xor) == ("ok", history.expected(0, 20).crc64xor)
    pairs: dict[bytes, list[BackupFile]] = {}
    for file in files_of(tmp_path / "r", "b"):
        pairs.setdefault(file.start_key, []).append(file)
    sizes = [sum(file.total_bytes for file in pairs[start]) for start in sorted(pairs)]
    assert len(sizes) > 10
    assert all(limit <= size < limit + 1010 for size in sizes[:-1])
    # No value lies in another pair than what refers to it.
    for pair in pairs.values():
        files = [str(tmp_path / "r" / "b" / file.name) for file in pair]
        subprocess.run([sstsum, "txn", *files], capture_output=True, check=True)


def _regions(store: Path) -> list[dict[str, str]]:
    import json

    regions: list[dict[str, str]] = json.loads(Path(f"{store}.regions.json").read_text())["regions"]
    return regions


def test_complementary_key_ranges_add_up_to_the_full_backup(tmp_path: Path) -> None:
    stores = generated_stores()
    line = read_oracle(stores / "mvcc-short.oracle")[3]
    cut = b"t\x80\x00\x00\x00\x00\x00\x00\x67"
    low = backup(stores / "mvcc-short", tmp_path / "r", end_ts=line.end_ts, end_key=cut, name="a")
    high = backup(
        stores / "mvcc-short", tmp_path / "r", end_ts=line.end_ts, start_key=cut, name="b"
    )
    assert low.total_kvs
    assert high.total_kvs
    assert low.total_kvs + high.total_kvs == line.kvs
    assert low.crc64xor ^ high.crc64xor == line.crc64xor


def test_rawkv_backup_matches_that_of_a_real_cluster(tmp_path: Path) -> None:
    real = require_shared() / "br-raw-v5.2.1"
    store = tmp_path / "raw"
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    db = Rdict(str(store), options)
    copies = [str(shutil.copy(file, tmp_path)) for file in real.glob("*.sst")]
    for file in copies:
        os.chmod(file, 0o644)
    db.ingest_external_file(copies, IngestExternalFileOptions())
    db.close()
    report = backup(store, tmp_path / "repo", end_ts=1 << 60, is_raw=True, name="b")
    assert (report.total_kvs, report.total_bytes) == (1000, 85_000)
    assert f"{report.crc64xor:016x}" == "219e2d9e5943185b"
    sums = subprocess.run(
        [bench_tool("sstsum"), "raw", *map(str, (tmp_path / "repo").glob("b/*.sst"))],
        capture_output=True,
        check=True,
    )
    assert [int(word) for word in sums.stdout.split()[:3]] == [1000, 85_000, 0x219E2D9E5943185B]


def flip(path: Path) -> None:
    content = bytearray(path.read_bytes())
    middle = len(content) // 2
    content[middle : middle + 64] = bytes(byte ^ 0xFF for byte in content[middle : middle + 64])
    path.write_bytes(content)


@pytest.mark.parametrize("name", STORES)
def test_corrupt_block_fails_its_range_and_the_backup(name: str, tmp_path: Path) -> None:
    store = copy(name, tmp_path)
    largest = max(store.glob("*.sst"), key=lambda path: path.stat().st_size)
    flip(largest)
    report = backup(store, tmp_path / "repo", end_ts=440000000001000000, name="b", jobs=2)
    assert report.status == "partial"
    assert {error.kind for error in report.errors} == {"corruption"}
    assert all(largest.name in error.message for error in report.errors)
    assert report.ranges.done + report.ranges.failed == report.ranges.total
    assert not (tmp_path / "repo" / "b" / "backupmeta").exists()
    assert not list((tmp_path / "repo" / "b").rglob(".bkctl*"))


def test_existing_backup_name_is_rejected(tmp_path: Path) -> None:
    store = generated_stores() / "mvcc-long"
    first = backup(store, tmp_path / "repo", end_ts=440000000001000000, name="b")
    files = {path: path.stat().st_mtime_ns for path in (tmp_path / "repo" / "b").iterdir()}
    with pytest.raises(UsageError, match="b already exists"):
        backup(store, tmp_path / "repo", end_ts=440000000001000000, name="b")
    assert first.status == "ok"
    assert {path: path.stat().st_mtime_ns for path in (tmp_path / "repo" / "b").iterdir()} == files


def test_a_worker_killed_in_its_range_is_replaced(tmp_path: Path) -> None:
    store = generated_stores() / "mvcc-short"
    killed: list[int] = []

    def kill_one(event: str) -> None:
        if event == "range_started" and not killed:
            killed.extend(started("bkctl-worker-")[:1])
            os.kill(killed[0], signal.SIGKILL)

    listener = Quiet(kill_one)
    report = take_backup(
        request(store, tmp_path / "repo", end_ts=440000000001000000, name="b"), listener
    )
    assert killed
    intact = backup(store, tmp_path / "intact", end_ts=440000000001000000)
    assert (report.status, report.crc64xor) == ("ok", intact.crc64xor)


def test_cancelled_backup_is_not_published(tmp_path: Path) -> None:
    store = generated_stores() / "mvcc-short"
    report = cut_short(store, tmp_path / "repo", end_ts=440000000001000000, name="b", batch_size=1)
    assert report.status == "cancelled"
    assert 0 < report.ranges.done < report.ranges.total
    assert not (tmp_path / "repo" / "b" / "backupmeta").exists()


def test_store_without_visible_data_gives_an_empty_backup(tmp_path: Path) -> None:
    store = generated_stores() / "mvcc-short"
    report = backup(store, tmp_path / "repo", end_ts=1, name="b")
    assert (report.status, report.files, report.total_kvs) == ("ok", 0, 0)
    assert report.ranges.done == 8
    assert (tmp_path / "repo" / "b" / "backupmeta").exists()


def test_start_ts_after_end_ts_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="--start-ts"):
        request(tmp_path, tmp_path / "repo", start_ts=2, end_ts=1)


def test_store_is_not_modified(tmp_path: Path) -> None:
    from tests.support.store.files import listing

    store = copy("mvcc-long", tmp_path)
    before = listing(store)
    assert backup(store, tmp_path / "repo", end_ts=440000000001000000).status == "ok"
    assert listing(store) == before


@pytest.mark.thorough
def test_rate_limit_applies_across_all_workers(tmp_path: Path) -> None:
    store = generated_stores() / "mvcc-long"
    rate = 2 << 20
    report = backup(store, tmp_path / "repo", end_ts=440000000001000000, jobs=2, rate_limit=rate)
    assert report.status == "ok"
    # Never faster; how much slower depends on the machine.
    assert report.size / report.seconds <= rate * 1.1
