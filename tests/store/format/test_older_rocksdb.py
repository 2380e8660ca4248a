"""Stores of RocksDB 6, as in TiKV before 8.4, are read, and their missing WAL files detected."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

import pytest

from bkctl.codec.log import write_records
from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError
from bkctl.store.datadir.layout import locate
from bkctl.store.format.manifest import read_manifest
from bkctl.store.format.wal_checks import check_logs
from bkctl.store.format.wal_files import HeldLogs
from tests.store.format.wal_summary import read_wal

PATH = Path("MANIFEST-000004")


def numbers(*values: int) -> bytes:
    return b"".join(map(encode_uvarint, values))


def flush(file: int | None, log: int, sequence: int, keep: int | None) -> bytes:
    """Encode a flush of the default CF; RocksDB 6.29 puts the oldest needed WAL in the file."""
    edit = numbers(2, log, 9, 0, 3, log + 2, 4, sequence)
    if file is None:
        return edit
    key = b"\x09k" + bytes(8)
    edit += numbers(103, 0, file, 1000) + key + key + numbers(sequence - 1, sequence)
    return edit + (b"" if keep is None else b"\3\x08" + keep.to_bytes(8, "little")) + b"\1"


def check(folder: Path, flushes: list[bytes], logs: dict[int, int]) -> None:
    """Validate WAL files, given by their first sequence numbers, that have two writes each."""
    start = [numbers(2, 0, 3, 5, 4, 0), numbers(2, 5, 3, 6, 4, 0, 200, 1, 201) + b"\4lock"]
    state = read_manifest(b"".join(write_records(start + flushes)), PATH)
    for number, sequence in logs.items():
        batch = sequence.to_bytes(8, "little") + b"\2\0\0\0" + b"\1\1k\1v" * 2
        (folder / f"{number:06}.log").write_bytes(b"".join(write_records([batch])))
    with contextlib.closing(HeldLogs(folder)) as held:
        held.open_listed(state.min_log_number, state.next_file, 0)
        opened = held.measure()
        found = [read_wal(log.path, log.number) for log in opened]
        check_logs(opened, found, state, point_in_time=False, options=7)


def test_a_missing_wal_file_that_another_cf_needs_is_detected(tmp_path: Path) -> None:
    flushes = [flush(11, 10, 2, keep=10), flush(13, 12, 4, keep=10)]
    with pytest.raises(CorruptionError, match=r"000010\.log.*missing"):
        check(tmp_path, flushes, {12: 5})
    check(tmp_path, flushes, {10: 3, 12: 5})


def test_released_wal_files_may_be_deleted_in_any_order(tmp_path: Path) -> None:
    check(tmp_path, [flush(11, 10, 2, keep=10), flush(13, 12, 4, keep=12)], {5: 1, 12: 5})


def test_a_flush_without_a_file_may_release_wal_files(tmp_path: Path) -> None:
    check(tmp_path, [flush(11, 10, 2, keep=10), flush(None, 12, 4, keep=12)], {12: 5})


def test_a_copy_does_not_use_the_wal_of_a_store_at_its_old_path(tmp_path: Path) -> None:
    # RocksDB 6.4 records the database's own path as `wal_dir`.
    original, copy = tmp_path / "tikv" / "db", tmp_path / "copy" / "db"
    original.mkdir(parents=True)
    (original / "CURRENT").write_text(f"{PATH}\n")
    (original / "OPTIONS-000007").write_text(f"[DBOptions]\n  wal_dir={original}\n")
    shutil.copytree(original, copy)
    assert locate(copy).configured_wal_dir is None
