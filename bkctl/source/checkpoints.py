"""Mark a directory as being written, and find the work in it that a resumed scan can keep.

A checkpoint is trusted only if its range is within the plan and its files exist with the recorded
sizes and checksums. Everything else in the directory is removed.
"""

from __future__ import annotations

import hashlib
import json
import time
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import StorageError
from bkctl.keys import KeyRange, KeySet
from bkctl.regions.plan import BackupRange, to_data_bounds
from bkctl.regions.spans import Span, covers
from bkctl.repository.backup_dir.checkpoint import FinishedRange, keep_checkpoints, read_checkpoints
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import StoreLineage
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.backupmeta.names import LOCK_NAME
from bkctl.repository.catalog.entries.claim import Claim, parse_claim
from bkctl.repository.locking.owner import this_process
from bkctl.storage.base import Storage, map_concurrently

if TYPE_CHECKING:
    from bkctl.raft.raft_apply.replica_status import ReplicaStatus

_READ_CHUNK = 4 << 20


def claim_info(
    command: str,
    settings: Mapping[str, object],
    lineages: Iterable[StoreLineage] = (),
    **facts: object,
) -> bytes:
    """Return the JSON content of the marker file that shows that a backup is in progress.

    The file identifies this process, and holds the `settings` that a resumed run must repeat. It
    also holds a summary of each store's RocksDB state (`lineages`), and any extra keyword
    arguments.
    """
    stores = [
        {"store_id": each.store_id, "lineage": replace(each.lineage, files={}).to_json_dict()}
        for each in lineages
    ]
    if stores:
        facts["lineages"] = stores
    claim = this_process(command, time.time()).identity() | facts | {"settings": settings}
    return json.dumps(claim).encode()


def is_of_any_base(claim: bytes | None) -> bool:
    """Return whether an interrupted backup was started without a base backup and without `--part`.

    Such a backup is not tied to a base, so the run that resumes it may choose one. `claim` is the
    content of the backup's in-progress marker file.
    """
    parsed = parse_claim(claim)
    return parsed is not None and not parsed.base and not parsed.is_parted


def keep_finished(
    storage: Storage,
    backup_dir: BackupDir,
    ranges: Sequence[BackupRange],
    is_raw: bool,
    replica_statuses: Iterable[ReplicaStatus] = (),
    written_at: float = 0.0,
    others: Iterable[str] = (),
) -> list[FinishedRange]:
    """Prepare to resume a backup: return its reusable checkpoints, and delete its other files.

    A checkpoint records a finished key range and its SST files. The returned checkpoints are in key
    order and do not overlap.

    - `ranges`: the planned key ranges, in key order. Checkpoints outside them are dropped.
    - `replica_statuses`: the Raft state of each Region. It shows which Regions have writes that
      are in the Raft log but not yet in RocksDB, and that a checkpoint may therefore lack.
    - `written_at`: the time of the store's last write, in Unix seconds.
    - `others`: the names of further files that must not be deleted.
    """
    claim = backup_dir.read_claim()
    # Earlier releases did not record the state of the store that they read.
    is_store_unchanged = written_at <= _started_at(claim)
    if is_of_any_base(claim):
        # The earlier run read only the changes of keys that now need a full backup.
        ranges = [brange for brange in ranges if not brange.takes_all]
    logged = KeySet.of(
        KeyRange(replica_status.start_key, replica_status.end_key)
        for replica_status in replica_statuses
        if replica_status.applied_to > replica_status.applied
    )
    records: list[FinishedRange] = []
    end = b""
    for record in read_checkpoints(storage, backup_dir.name):
        span = finished_span(record, is_raw)
        if _may_miss_raft_log(record, span, logged) or span[0] < end or not covers(ranges, span):
            continue
        if record.as_of == _state_at(ranges, span) or (is_store_unchanged and not record.as_of):
            records.append(record)
            end = span[1]
    kept = filter_valid_checkpoints(backup_dir, records)
    wanted = keep_checkpoints(storage, backup_dir.name, kept)
    wanted.update(map(backup_dir.object_name, (LOCK_NAME, *others)))
    wanted.update(backup_dir.object_name(file.name) for record in kept for file in record.files)
    useless = [info.name for info in backup_dir.list_files() if info.name not in wanted]
    backup_dir.discard(useless)
    storage.discard_staging(backup_dir.name)
    return kept


def _started_at(claim: bytes | None) -> float:
    """Return the backup's start time in Unix seconds, or 0 if the in-progress marker has none."""
    started_at = (parse_claim(claim) or Claim()).started_at
    try:
        return datetime.fromisoformat(started_at.replace("Z", "+00:00")).timestamp()
    except (ValueError, OverflowError, OSError):
        return 0.0


def _state_at(ranges: Sequence[BackupRange], span: Span) -> tuple[int, ...]:
    number = bisect_right(ranges, span[0], key=lambda brange: brange.data_start_key) - 1
    return ranges[number].as_of


def _may_miss_raft_log(record: FinishedRange, span: Span, logged: KeySet) -> bool:
    """Return whether a checkpointed key range may lack writes that exist only in the Raft log.

    `logged` are the keys of the Regions with log entries that TiKV has not yet applied to RocksDB.
    """
    if record.record is None or not record.record.is_alone:
        return False
    return bool(logged.within(KeyRange(span[0][1:], span[1][1:])))


def filter_valid_checkpoints(
    backup_dir: BackupDir, records: Sequence[FinishedRange]
) -> list[FinishedRange]:
    """Return the checkpoints whose files all exist with the recorded sizes and SHA-256 digests."""
    results = map_concurrently(lambda record: _has_valid_files(backup_dir, record), records)
    return [record for record, is_valid in zip(records, results, strict=True) if is_valid]


def _has_valid_files(backup_dir: BackupDir, record: FinishedRange) -> bool:
    return all(_is_file_valid(backup_dir, file) for file in record.files)


def _is_file_valid(backup_dir: BackupDir, file: BackupFile) -> bool:
    try:
        with backup_dir.open_file(file.name) as reader:
            if reader.size != file.size:
                return False
            digest = hashlib.sha256()
            reader.expect(0, reader.size)
            for offset in range(0, reader.size, _READ_CHUNK):
                digest.update(reader.read_at(offset, _READ_CHUNK))
            return digest.digest() == file.sha256
    except StorageError:
        return False


def finished_span(record: FinishedRange, is_raw: bool) -> Span:
    """Return the start and end RocksDB keys of the key range that a checkpoint records as done."""
    return to_data_bounds(record.start_key, record.end_key, is_raw)
