"""Reading the versions of br's log backups."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from bkctl.codec.proto.log_backup_pb2 import Migration
from bkctl.errors import DamagedBackupError, UsageError
from bkctl.pitr.log import part_reader, sorting
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.keys import LogKeys
from bkctl.storage.local import LocalStorage
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import br_backup, row_key
from tests.support.pitr.small_logs import KEY, LONG, META, ROW, edit_metadata, one_row, read


@pytest.mark.parametrize("options", [{}, {"version": 1}, {"key": KEY}, {"master_key": KEY}])
def test_shuffled_and_repeated_records_come_back_in_order(tmp_path, monkeypatch, options):
    monkeypatch.setattr(sorting, "RUN_BYTES", 3000)
    monkeypatch.setattr(sorting, "MAX_RUNS", 3)
    monkeypatch.setattr(sorting, "_BLOCK_BYTES", 200)
    monkeypatch.setattr(part_reader, "_CHUNK", 150)
    rng = random.Random(1)
    keys = [row_key(table, handle) for table in (5, 6, 256) for handle in range(8)]
    keys += [ROW + b"\0", ROW + b"\xff" * 9, b"m", b"\xff" * 20]
    truth = []
    for ts in range(100, 700, 10):
        for key in rng.sample(keys, 4):
            kind = rng.choice("PPPDL")
            value = rng.randbytes(rng.choice([0, 9, 255, 256])) if kind == "P" else None
            truth.append((key, ts, ts - 55, kind, value))
    log = LogWriter(tmp_path, 10, **options)
    records = truth + rng.sample(truth, 40)
    for key, ts, start_ts, kind, value in rng.sample(records, len(records)):
        if kind == "P":
            log.put(key, value, start_ts, ts)
        else:
            (log.delete if kind == "D" else log.lock)(key, start_ts, ts)
        if rng.random() < 0.1:
            log.record("default", key, start_ts, b"")
            log.record("default", key, ts + 1, LONG)
            log.roll_back(key, ts + 1)
        if rng.random() < 0.02:
            log.flush()
    log.finish(700)
    ranges = [(10, 700, b"", b""), (300, 500, ROW, row_key(6, 3)), (290, 300, row_key(6, 0), b"u")]
    for after, through, start, end in ranges:
        wanted = [
            each
            for each in sorted(truth)
            if after < each[1] <= through and start <= each[0] and (not end or each[0] < end)
        ]
        assert read(tmp_path, after, through, start, end, keys=LogKeys(KEY, KEY)) == wanted


def test_a_value_from_before_the_log_is_found_through_the_names_of_metadata(tmp_path):
    log = LogWriter(tmp_path, 10)
    log.record("default", ROW, 5, LONG)
    log.flush()
    log.record("write", ROW, 12, b"P\x05")
    log.finish(20)
    folder = tmp_path / "v1/backupmeta"
    for number, ts in ((1, 5), (2, 12), (3, 21)):
        (folder / f"{number}-0.meta").touch()
        name = f"{number:032X}-d{5:016X}l{ts:016X}u{ts:016X}p{0:016X}.meta"
        (folder / f"{number}-0.meta").rename(folder / name)
    assert read(tmp_path) == [(ROW, 12, 5, "P", LONG)]


def test_a_missing_value_is_corruption(tmp_path):
    log = LogWriter(tmp_path, 10)
    log.record("write", ROW, 12, b"P\x0b")
    with pytest.raises(DamagedBackupError, match=f"{ROW.hex().upper()}.* is missing"):
        read(log.finish(20))


@pytest.mark.parametrize("options", [{}, {"version": 1}, {"key": KEY}])
@pytest.mark.parametrize("damage", ["missing", "cut", "flipped"])
def test_a_damaged_data_file_is_named(tmp_path, options, damage):
    file = max(one_row(tmp_path, **options).rglob("*.log"))
    data = file.read_bytes()
    file.write_bytes(data[:-1] + (b"" if damage == "cut" else bytes([data[-1] ^ 1])))
    if damage == "missing":
        file.unlink()
    with pytest.raises(DamagedBackupError, match=file.name):
        read(tmp_path, keys=LogKeys(KEY))


@pytest.mark.parametrize("field", ["length", "number_of_entries"])
def test_the_size_and_the_count_of_a_part_are_checked(tmp_path, field):
    edit_metadata(one_row(tmp_path), lambda m: setattr(m.file_groups[0].parts[0], field, 2))
    with pytest.raises(DamagedBackupError, match=r"1-0\.log is corrupt"):
        read(tmp_path)


def test_metadata_that_is_cut_anywhere_is_corrupt(tmp_path):
    data = (one_row(tmp_path) / META).read_bytes()
    for size in (0, 1, 50, len(data) - 2, len(data) - 1):
        (tmp_path / META).write_bytes(data[:size])
        with pytest.raises(DamagedBackupError, match=META):
            read(tmp_path)


@pytest.mark.parametrize(
    ("options", "keys", "message"),
    [
        ({"key": KEY}, LogKeys(), "specify its key of 64 hexadecimal digits"),
        ({"key": KEY}, LogKeys(bytes(32)), "the key does not decrypt"),
        ({"master_key": KEY}, LogKeys(KEY), "specify its file with --log.master-key"),
        ({"master_key": KEY}, LogKeys(None, bytes(32)), "the master key does not decrypt"),
    ],
)
def test_a_missing_or_wrong_key_is_not_corruption(tmp_path, options, keys, message):
    with pytest.raises(UsageError, match=message):
        read(one_row(tmp_path, **options), keys=keys)


def test_unsupported_formats_are_refused_by_name(tmp_path):
    def use_kms(metadata):
        for part in metadata.file_groups[0].parts:
            part.encryption.master_key_based.data_keys[0].metadata["kms_vendor"] = b"AWS"

    edit_metadata(one_row(tmp_path, master_key=KEY), use_kms)
    with pytest.raises(UsageError, match=r"in a KMS \(AWS\)"):
        read(tmp_path)
    edit_metadata(tmp_path, lambda metadata: setattr(metadata, "meta_version", 2))
    with pytest.raises(UsageError, match="has version 3"):
        read(tmp_path)
    (tmp_path / "v1/migrations").mkdir()
    (tmp_path / "v1/migrations/BASE").write_bytes(Migration(version=3).SerializeToString())
    with pytest.raises(UsageError, match="v1/migrations/BASE: the migration has version 3"):
        read(tmp_path)
    with pytest.raises(UsageError, match="not a log backup"):
        read(br_backup(tmp_path / "full", {"shop.orders": 5}, 10))


def test_times_outside_a_truncated_log_are_refused_with_its_range(tmp_path):
    (one_row(tmp_path) / "v1_stream_trancate_safepoint.txt").write_text("11")
    assert len(read(tmp_path, 11, 20)) == 1
    for bounds in ((10, 20), (11, 21)):
        with pytest.raises(UsageError, match=r"it covers 11 \(.*\) to 20 \("):
            read(tmp_path, *bounds)
    (tmp_path / "v1/migrations").mkdir()
    (tmp_path / "v1/migrations/BASE").write_bytes(Migration(truncated_to=15).SerializeToString())
    assert open_log(LocalStorage(tmp_path)).range.start_ts == 15


def test_two_values_of_one_transaction_are_refused(tmp_path: Path) -> None:
    log = LogWriter(tmp_path, 10)
    log.put(ROW, b"z" * 300, 11, 12)
    log.record("default", ROW, 11, LONG)
    with pytest.raises(UsageError, match="wrote it twice"):
        read(log.finish(20))
