"""Checkpoint files: small key ranges share one, which is rewritten if some ranges are redone."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

from msgspec.structs import replace

from bkctl.mvcc.format.lock import DecidedLock
from bkctl.repository.backup_dir.checkpoint import (
    FinishedRange,
    keep_checkpoints,
    read_checkpoints,
    write_checkpoints,
)
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.storage.local import LocalStorage


def finished(number: int, files: int = 1) -> FinishedRange:
    key, behind = (b"%05d" % each for each in (number, number + 1))
    lock = DecidedLock(key, key, 1, None)
    made = [
        BackupFile(f"{number}_{i}.sst", bytes(32), key, behind, 0, 9, 5, 1, 2, "write", 3)
        for i in range(files)
    ]
    return FinishedRange(number, 1, key, behind, tuple(made), (lock,), (number, 7))


def read(storage: LocalStorage) -> list[FinishedRange]:
    """Return the finished ranges in the checkpoint of the backup `b`, without their `record`."""
    return [replace(each, record=None) for each in read_checkpoints(storage, "b")]


def records(root: Path) -> list[Path]:
    return sorted((root / "b" / "checkpoint").iterdir())


def test_ranges_are_read_back_in_key_order(tmp_path: Path) -> None:
    storage, ranges = LocalStorage(tmp_path), [finished(i) for i in range(40)]
    write_checkpoints(storage, "b", ranges[20:])
    names = write_checkpoints(storage, "b", ranges[:20])
    assert read(storage) == ranges
    assert len(records(tmp_path)) == 2
    assert names <= {str(path.relative_to(tmp_path)) for path in records(tmp_path)}
    assert write_checkpoints(storage, "b", []) == set()


def test_a_checkpoint_lists_a_limited_number_of_files_or_one_range(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path)
    ranges = [finished(0, 1000), finished(1, 1000), finished(2, 5000), finished(3), finished(4)]
    assert len(write_checkpoints(storage, "b", ranges)) == 4
    assert read(storage) == ranges


def test_a_corrupt_record_is_skipped(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path)
    write_checkpoints(storage, "b", [finished(1)])
    write_checkpoints(storage, "b", [finished(2)])
    damaged, _ = records(tmp_path)
    damaged.write_bytes(damaged.read_bytes().replace(b'"size": 3', b'"size": 4'))
    storage.write("b/checkpoint/other.json", b"{}")
    assert len(read_checkpoints(storage, "b")) == 1


def test_an_old_single_range_record_is_read_and_kept(tmp_path: Path) -> None:
    storage, one = LocalStorage(tmp_path), finished(1)
    (name,) = write_checkpoints(storage, "b", [one])
    alone = json.dumps(json.loads(storage.read(name, 1 << 20))["ranges"][0]).encode()
    storage.delete(name)
    name = f"b/checkpoint/{hashlib.sha256(one.start_key).hexdigest()}.json"
    storage.write(name, alone)
    storage.write("b/checkpoint/other.json", alone)
    assert read(storage) == [one]
    assert keep_checkpoints(storage, "b", read_checkpoints(storage, "b")) == {name}
    assert storage.read(name, 1 << 20) == alone


def test_kept_records_list_only_the_reused_ranges(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path)
    write_checkpoints(storage, "b", [finished(i) for i in range(3)])
    write_checkpoints(storage, "b", [finished(i) for i in range(3, 6)])
    kept = [each for each in read_checkpoints(storage, "b") if each.region_id != 4]
    before = {f"b/checkpoint/{path.name}" for path in records(tmp_path)}
    names = keep_checkpoints(storage, "b", kept)
    assert (len(names), len(names & before)) == (2, 1)
    for name in before - names:
        storage.delete(name)
    assert read(storage) == [replace(each, record=None) for each in kept]
