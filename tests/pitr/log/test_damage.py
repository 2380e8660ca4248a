"""Logs with lost or corrupt files, and healthy logs with data files that no metadata lists."""

from __future__ import annotations

import os
import random
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import zstandard

from bkctl.codec.tso import compose, to_datetime
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import DamagedBackupError, StorageError
from bkctl.keys import KeySet
from bkctl.pitr.log import unlisted
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.keys import LogKeys
from bkctl.storage.local import LocalStorage
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.pitr.damaged_logs import A, B, C, T, flush, salvaged, verify
from tests.support.pitr.small_logs import KEY, LONG, read
from tests.support.soak import rounds

HOUR = compose(3_600_000)
SAFEPOINT = "v1_stream_trancate_safepoint.txt"


@pytest.mark.parametrize("options", [{}, {"key": KEY}])
def test_a_retried_flush_is_no_loss_but_its_only_attempt_is(tmp_path, options):
    log, attempts = LogWriter(tmp_path, T, **options), []
    for _ in range(3):
        log.put(A, LONG, T + 1, T + 2)
        attempts.append(flush(log))
    log.finish(T + 9)
    attempts[0][0].unlink()
    attempts[1][0].unlink()
    attempts[1][1].write_bytes(attempts[2][1].read_bytes()[:-7])
    assert (len(read(tmp_path, keys=LogKeys(KEY))), verify(tmp_path)) == (1, 0)
    attempts[2][0].unlink()
    with pytest.raises(DamagedBackupError, match=r"\.meta file may be lost"):
        read(tmp_path, keys=LogKeys(KEY))
    assert verify(tmp_path, "--level", "size") == 5


def test_what_a_killed_store_or_a_running_flush_leaves_is_no_loss(tmp_path):
    log = LogWriter(tmp_path, T)
    log.put(A, LONG, T + 1, T + 2)
    log.delete(B, T + 1, T + 2)
    log.lock(C, T + 1, T + 2)
    log.record("default", C, T + 3, LONG)
    log.roll_back(C, T + 3)
    flush(log)[0].unlink()
    log.delete(B, T + 1, T + 2)
    flush(log)
    log.put(A, LONG, T + 1, T + 2)
    log.put(C, b"c", T + 4, T + 5)
    flush(log)
    log.put(B, LONG, T + 6, T + 10)
    flush(log)[0].unlink()
    log.finish(T + 9)
    assert (len(read(tmp_path)), verify(tmp_path, "--level", "deep")) == (3, 0)
    assert salvaged(tmp_path) == (read(tmp_path), KeySet(()))


def test_an_encrypted_flush_that_ends_during_the_read_is_no_loss(tmp_path):
    log = LogWriter(tmp_path, T, key=KEY)
    log.put(A, LONG, T + 1, T + 10)
    meta, _ = flush(log)
    meta.rename(tmp_path / "later")
    opened = open_log(LocalStorage(log.finish(T + 9)), LogKeys(KEY))
    assert not opened.has_keys(T, T, b"", b"")
    (tmp_path / "later").rename(meta)
    assert not list(opened.versions(T, T + 9))


@pytest.mark.parametrize(("age", "ends", "waited"), [(0, True, 3), (0, False, 30), (60, False, 0)])
def test_a_running_encrypted_flush_is_awaited(tmp_path, monkeypatch, age, ends, waited):
    log, began, slept = LogWriter(tmp_path, T, key=KEY), to_datetime(T).timestamp() + 100, []
    log.put(A, LONG, T + 1, T + 10)
    meta, data = flush(log)
    os.utime(data, (began - age, began - age))
    later = meta.rename(tmp_path / "later")

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if ends and len(slept) == waited:
            later.rename(meta)

    clock = SimpleNamespace(time=lambda: began + sum(slept), sleep=sleep)
    monkeypatch.setattr(unlisted, "time", clock)
    assert (verify(log.finish(T + 9)), sum(slept)) == (0 if ends else 5, waited)


def test_a_corrupt_meta_file_without_its_data_makes_all_keys_uncertain(tmp_path):
    meta, data = two_flushes(tmp_path)[1]
    meta.write_bytes(b"")
    data.unlink()
    versions, uncertain = salvaged(tmp_path)
    assert (len(versions), A in uncertain, C in uncertain) == (1, True, True)


def test_only_the_keys_and_times_of_a_lost_flush_are_refused(tmp_path):
    log = LogWriter(tmp_path, T)
    log.put(A, b"1", T + 1, T + 2)
    log.put(C, b"1", T + 5, T + 6)
    flush(log)
    log.put(A, b"2", T + 3, T + 4)
    flush(log)[0].unlink()
    opened = open_log(LocalStorage(log.finish(T + 9)))
    assert len(read(tmp_path, T, T + 3)) == len(read(tmp_path, T + 4, T + 9)) == 1
    assert len(read(tmp_path, T, T + 9, C, b"")) == 1
    with pytest.raises(DamagedBackupError):
        opened.has_keys(T + 2, T + 9, A, B)


@pytest.mark.parametrize("lost", [0, 1])
def test_damage_after_the_needed_time_is_passed_over(tmp_path, lost):
    two_flushes(tmp_path)[1][lost].unlink()
    log = open_log(LocalStorage(tmp_path))
    found = [each.commit_ts for each in log.needed_through(T + 4).versions(T, T + 9)]
    assert found == [T + 2, T + 6][: 2 - lost]
    with pytest.raises(DamagedBackupError):
        list(log.needed_through(T + 6).versions(T, T + 9))


@pytest.mark.parametrize("is_listed", [True, False])
def test_a_lack_of_memory_is_no_damage(tmp_path, monkeypatch, is_listed):
    log = LogWriter(tmp_path, T)
    log.put(A, b"1", T + 1, T + 2)
    meta, _ = flush(log)
    log.finish(T + 9)
    if not is_listed:
        meta.unlink()

    def fail(_):
        raise zstandard.ZstdError("zstd decompress error: Allocation error : not enough memory")

    stream = SimpleNamespace(read=fail, decompress=fail)
    zstd = SimpleNamespace(stream_reader=lambda *_, **__: stream, decompressobj=lambda: stream)
    monkeypatch.setattr(zstandard, "ZstdDecompressor", lambda: zstd)
    with pytest.raises(MemoryError):
        salvaged(tmp_path)


def test_a_lost_flush_of_long_values_alone(tmp_path):
    log = LogWriter(tmp_path, T)
    log.record("default", A, T + 1, LONG)
    meta, data = flush(log)
    log.put(A, b"x", T + 5, T + 6)
    log.record("write", A, T + 2, b"P" + encode_uvarint(T + 1))
    flush(log)
    truth = read(log.finish(T + 9))
    meta.unlink()
    assert verify(tmp_path, "--level", "size") == 5
    versions, uncertain = salvaged(tmp_path)
    assert (versions, A in uncertain, B in uncertain) == (truth, True, False)
    data.unlink()
    assert salvaged(tmp_path) == (truth[1:], uncertain)


@pytest.mark.parametrize("seed", range(rounds(12, 300)))
def test_a_salvage_lists_every_key_that_differs(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(unlisted, "_CHUNK", 200)
    monkeypatch.setattr(unlisted, "_COMPRESSED_CHUNK", 70)
    rng, log, flushes = random.Random(seed), LogWriter(tmp_path, T), []
    keys = [row_key(table, handle) for table in (5, 6, 7) for handle in range(9)]
    for ts in range(T + 2, T + 40 * HOUR, 5 * HOUR):
        for key in rng.sample(keys, 5):
            log.put(key, b"P" + rng.randbytes(rng.choice([0, 254, 255, 900])), ts - 1, ts)
        flushes.append(flush(log))
    truth = read(log.finish(T + 40 * HOUR))
    meta, data = rng.choice(flushes)
    how = ("lose meta", "cut meta", "lose data", "change data")[seed % 4]
    file = meta if "meta" in how else data
    content = bytearray(file.read_bytes())
    content[0] ^= 1
    file.write_bytes(content if how == "change data" else b"")
    if "lose" in how:
        file.unlink()
    with pytest.raises(DamagedBackupError):
        read(tmp_path)
    versions, uncertain = salvaged(tmp_path)
    differing = set(versions) ^ set(truth)
    assert bool(differing) == ("data" in how)
    assert all(each[0] in uncertain for each in differing)
    assert uncertain
    assert set(versions) <= set(truth)


def test_only_the_days_that_matter_are_listed(tmp_path, monkeypatch):
    log = LogWriter(tmp_path, T)
    for hour in range(0, 240, 2):
        log.put(A, b"a", T + hour * HOUR + 1, T + hour * HOUR + 2)
        flush(log)
    # A task that was paused for 40 hours logs the commits of that time when it resumes.
    log.put(B, b"late", T + 50 * HOUR + 5, T + 50 * HOUR + 6)
    log.put(C, b"c", T + 90 * HOUR + 5, T + 90 * HOUR + 6)
    late, _ = flush(log)
    log.finish(T + 240 * HOUR)
    listed, real = [], LocalStorage.list
    monkeypatch.setattr(LocalStorage, "list", lambda *a: listed.append(a[1]) or real(*a))
    monkeypatch.setattr(unlisted, "_MOST_LAG", 24)
    assert len(read(tmp_path, T + 50 * HOUR, T + 51 * HOUR)) == 2
    assert [each for each in listed if "2026" in each] == [f"v1/2026010{n}" for n in (3, 4, 5, 6)]
    late.unlink()
    with pytest.raises(DamagedBackupError):
        read(tmp_path, T + 50 * HOUR, T + 51 * HOUR)


def two_flushes(folder: Path) -> list[tuple[Path, Path]]:
    log, flushes = LogWriter(folder, T), []
    for ts in (T + 2, T + 6):
        log.put(A, LONG, ts - 1, ts)
        flushes.append(flush(log))
    log.finish(T + 9)
    return flushes


@pytest.mark.parametrize("first_removed", [0, 1])
def test_a_truncation_that_is_under_way_is_no_loss(tmp_path, first_removed):
    file = two_flushes(tmp_path)[0][first_removed]
    opened = open_log(LocalStorage(tmp_path))
    (tmp_path / SAFEPOINT).write_text(str(T + 4))
    file.unlink()
    assert (len(read(tmp_path)), verify(tmp_path, "--level", "deep")) == (1, 0)
    with pytest.raises(StorageError, match="br log truncate has just run"):
        list(opened.versions(T, T + 9))


def test_metadata_that_exists_twice_is_no_loss(tmp_path):
    meta, _ = two_flushes(tmp_path)[0]
    shutil.copy(meta, meta.with_name("again.meta"))
    outcome = bkctl("verify", "--log", tmp_path, "--level", "deep", "--json")
    assert (outcome.code, outcome.document["files"], len(read(tmp_path))) == (0, 2, 2)


@pytest.mark.parametrize("cause", ["br log truncate", "no checkpoint"])
def test_a_log_that_covers_no_time_claims_no_range(tmp_path, cause):
    two_flushes(folder := tmp_path / "log")
    if cause == "no checkpoint":
        (folder / "v1/global_checkpoint/1.ts").unlink()
    else:
        (folder / SAFEPOINT).write_text(str(T + 10))
    with pytest.raises(DamagedBackupError, match=cause):
        read(folder)
    outcome = bkctl("verify", "--log", folder, "--json")
    assert (outcome.code, cause in outcome.stdout, "end_ts" in outcome.document) == (5, True, False)
    listing = bkctl("list", "--storage", tmp_path, "--json")
    assert (cause in listing.stdout, listing.document["backups"][0]["end_ts"]) == (True, None)
