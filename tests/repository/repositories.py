"""Build test repositories one backup directory at a time, without running a backup."""

from __future__ import annotations

import json
from pathlib import Path
from uuid import uuid4

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import RangeCounts, Report
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.storage.base import Storage

CONTENT = b"an SST file, more or less"


def claim(storage: Storage, name: str, start_ts: int, end_ts: int, store_id: int = 1) -> BackupDir:
    """Reserve a backup's name with an in-progress marker, as `bkctl backup` does."""
    settings = {
        "cluster_id": 7,
        "store_id": store_id,
        "start_ts": start_ts,
        "end_ts": end_ts,
        "start_key": "",
        "end_key": "",
        "mode": "txn",
        "cf": "",
    }
    backup_dir = BackupDir(storage, name)
    backup_dir.claim(json.dumps({"host": "h", "pid": 1, "settings": settings}).encode())
    return backup_dir


def save(backup_dir: BackupDir, scratch: Path, *names: str) -> None:
    for name in names:
        path = scratch / uuid4().hex
        path.write_bytes(CONTENT)
        backup_dir.save_file(name, path)


def publish(
    storage: Storage,
    scratch: Path,
    name: str,
    start_ts: int,
    end_ts: int,
    files: int = 2,
    store_id: int = 1,
) -> None:
    """Publish a backup with a few dummy files in place of real SST files."""
    backup_dir = claim(storage, name, start_ts, end_ts, store_id)
    names = [f"1_1_1_{number}_1_write.sst" for number in range(files)]
    save(backup_dir, scratch, *names)
    metas = tuple(
        BackupFile(file, b"", b"", b"", start_ts, end_ts, 0, 1, 1, "write", len(CONTENT))
        for file in names
    )
    size = files * len(CONTENT)
    counts = RangeCounts(1, 1, 0, 0)
    report = Report(
        name,
        "ok",
        "txn",
        start_ts,
        end_ts,
        store_id,
        7,
        counts,
        files,
        files,
        files,
        0,
        size,
        0.1,
    )
    backup_dir.publish(BackupMeta(7, "", metas, start_ts, end_ts), report)
