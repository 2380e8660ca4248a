"""Test full and incremental backups of API V2 RawKV data by restoring random histories."""

from __future__ import annotations

import random
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.codec.tso import compose
from bkctl.errors import UsageError
from bkctl.repository.backupmeta.meta import encode_meta
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.directory.run import restore
from bkctl.restore.plan import RestoreRequest
from bkctl.storage.url import parse_storage
from bkctl.store.open_store import SourceOptions
from bkctl.verify.against.comparison_plan import Against
from bkctl.verify.level import Level
from bkctl.verify.verifier import Verifier
from examples.tikv_store import TikvStore
from tests.maintain.merge.chains import merged, report_of, sums
from tests.support.backup_model import crc64
from tests.support.console import bkctl
from tests.support.handmade_backups import existing
from tests.support.soak import rounds
from tests.support.source.raw_histories import RawHistory, held, take
from tests.support.take_backup import Quiet, whole


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(rounds(1, 40)))
def test_random_histories_are_restored_as_of_each_backup(tmp_path: Path, seed: int) -> None:
    rng, nights = random.Random(seed), rounds(3, soak=4)
    history = RawHistory(rng)
    store, repository = tmp_path / "store", tmp_path / "repo"
    for number in range(nights):
        history.play(store, rng.randint(1, 40))
        report = take(
            store, repository, incremental=True, end_ts=history.now, name=f"b{number}", jobs=1
        )
        assert report.status == "ok"
        expected = history.as_of(history.now)
        if not number:
            crc = 0
            for key, value in expected.items():
                crc ^= crc64(key + value)
            assert (report.total_kvs, report.crc64xor) == (len(expected), crc)
            assert report.total_bytes == sum(len(k) + len(v) for k, v in expected.items())
        target = tmp_path / f"r{number}"
        restore(
            RestoreRequest(BackupChoice(parse_storage(str(repository)), name=f"b{number}"), target)
        )
        assert held(target, history.now) == expected
    full = take(store, tmp_path / "other", end_ts=history.now, name="full")
    assert sums(report_of(merged(repository, name="m"))) == sums(full)
    restore(RestoreRequest(BackupChoice(parse_storage(str(repository)), name="m"), tmp_path / "m"))
    assert held(tmp_path / "m", history.now) == expected
    with Verifier(parse_storage(str(repository)), Level.DEEP, 1) as verifier:
        against = Against(SourceOptions(store), whole)
        for number in range(nights):
            found = verifier.verify(f"b{number}", Quiet(), against)
            assert found.status == "ok", found


@pytest.mark.usefixtures("one_process")
def test_a_backup_without_a_timestamp_is_exported_whole(tmp_path: Path) -> None:
    history, repository = RawHistory(random.Random(1)), tmp_path / "repo"
    history.play(tmp_path / "store", 30)
    report = take(tmp_path / "store", repository, end_ts=history.now, name="b", jobs=1)
    meta = replace(existing(repository, "b").read_meta(), end_version=0, br_version="BR")
    (repository / "b" / "backupmeta").write_bytes(encode_meta(meta))
    for name in ("report.json", "backup.lock"):
        (repository / "b" / name).unlink()
    outcome = bkctl("export", "--storage", repository, "--to", tmp_path / "out", "--json")
    assert outcome.code == 0, outcome.stderr
    assert outcome.document["tables"][0]["rows"] == report.total_kvs > 0


def test_key_range_must_be_within_the_rawkv_prefix(tmp_path: Path) -> None:
    history = RawHistory(random.Random(3))
    history.play(tmp_path / "store", 60)
    start, end = b"r\x00\x00\x01", b"r\x00\x00\x02"
    report = take(
        tmp_path / "store", tmp_path / "repo", end_ts=history.now, start_key=start, end_key=end
    )
    expected = {k: v for k, v in history.as_of(history.now).items() if start <= k < end}
    assert report.total_kvs == len(expected) > 0
    with pytest.raises(UsageError, match="start with r"):
        take(tmp_path / "store", tmp_path / "repo", end_ts=history.now, start_key=b"t")


def test_start_ts_is_rejected_for_rawkv_without_timestamps(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        store.put_raw(b"a", b"v")
    with pytest.raises(
        UsageError, match="--start-ts, because RawKV data of API V1 has no timestamps"
    ):
        take(tmp_path / "store", tmp_path / "repo", end_ts=1 << 60, start_ts=1)


def test_recovery_point_follows_the_newest_rawkv_write(tmp_path: Path) -> None:
    """Else each night would count as of long ago, and one would be kept of a week."""
    history = RawHistory(random.Random(1))
    history.second = int(time.time()) - 900
    for options in ({}, {"incremental": True}):
        history.play(tmp_path / "store", 50)
        end_ts = compose((history.second - 300) * 1000)
        report = take(tmp_path / "store", tmp_path / "repo", end_ts=end_ts, **options)
        assert report.complete_through == end_ts
