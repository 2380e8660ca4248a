"""Recognize the directory of a br log backup, and determine the time range that it can restore.

    backupmeta                          the start timestamp, without an end and without files
    v1/backupmeta/*.meta                one for each flush of a store; it names data files
    v1/DATE/HOUR/STORE/*.log            the data files
    v1/global_checkpoint/STORE.ts       the log is complete up to the largest of these
    v1_stream_trancate_safepoint.txt    `br log truncate` removed the log before this timestamp

A log backup is not part of any backup chain: `br restore point` applies it to a full backup.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable

from msgspec import Struct

from bkctl.codec.proto.log_backup_pb2 import Migration
from bkctl.codec.tso import describe_ts, format_ts, physical_ms
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER, LOG_TRUNCATION_NAME
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.storage.base import NotFoundError, Storage

METADATA_FOLDER = f"{LOG_DATA_FOLDER}/backupmeta"
CHECKPOINT_FOLDER = f"{LOG_DATA_FOLDER}/global_checkpoint"
MIGRATIONS_FOLDER = f"{LOG_DATA_FOLDER}/migrations"
BASE = f"{MIGRATIONS_FOLDER}/BASE"
NO_CHECKPOINT = (
    "has no checkpoint (it is lost or corrupt, unless the task or a copy has just begun)"
)

# macOS and file servers put files beside or below a file's name, such as `._1.ts`.
_OF_FILE_SYSTEM = re.compile(r"(^|/)(\.|(@eaDir|lost\+found)(/|$))")
_CHECKPOINT_SIZE = 8
_MAX_TEXT = 4096
# TiKV flushes a log backup every three minutes by default, even without writes.
_STALLED_SECONDS = 3600
# A task writes its first checkpoint file within this time, possibly after its first flush.
_NEW_SECONDS = 900


class LogRange(Struct, frozen=True):
    """The timestamps between which `br restore point` can restore from a log backup.

    With `lacks_checkpoint`, `end_ts` is only where its files end, and any commit may be missing.
    """

    start_ts: int
    end_ts: int
    is_truncated: bool = False
    lacks_checkpoint: bool = False

    def is_new(self, now: float) -> bool:
        """Return whether the task has begun so recently that it may have no checkpoint yet."""
        return not self.is_truncated and now - physical_ms(self.start_ts) / 1000 <= _NEW_SECONDS

    def stall_warning(self, now: float) -> str:
        """Return a warning if the log's checkpoint is so old that the task seems stalled, or ""."""
        if now - physical_ms(self.end_ts) / 1000 <= _STALLED_SECONDS:
            return ""
        return (
            f"the log backup has not advanced since {format_ts(self.end_ts)}, so it restores no "
            "later time; check the task with br log status"
        )

    def describe(self) -> str:
        """Format the log backup's time range for a message."""
        why = " (br log truncate removed the earlier part)" if self.is_truncated else ""
        return f"{describe_ts(self.start_ts)} to {describe_ts(self.end_ts)}{why}"


def list_log_files(storage: Storage, backup_dir: BackupDir, folder: str) -> dict[str, int]:
    """Map the name of each file in a log backup's subdirectory `folder` to its size."""
    prefix = backup_dir.object_name("")
    return {
        name: info.size
        for info in storage.list(backup_dir.object_name(folder))
        if not _OF_FILE_SYSTEM.search(name := info.name.removeprefix(prefix))
    }


def list_log_folders(storage: Storage, backup_dir: BackupDir, folder: str) -> list[str]:
    """Return the base names of the directories in a log backup's subdirectory `folder`."""
    names = storage.list_folders(backup_dir.object_name(folder))
    return [name for name in names if not _OF_FILE_SYSTEM.search(name)]


def read_log_range(
    storage: Storage,
    backup_dir: BackupDir,
    task_start_ts: int,
    truncated_to: int = 0,
    end_of_files: Callable[[], int] = lambda: 0,
) -> LogRange:
    """Read the time range to which `br restore point` can restore from a br log backup.

    `task_start_ts` is the timestamp at which the log backup task started, and `truncated_to` the
    truncation point of its migrations. A log without a checkpoint ends at `end_of_files`. Raise
    CorruptionError if a file is corrupt or the log has no such range, and StorageError if the
    storage fails.
    """
    start_ts = max(task_start_ts, truncated_to, read_truncation(backup_dir))
    checkpoints = read_store_checkpoints(storage, backup_dir)
    # A task has written nothing before its first flush.
    if not any(checkpoints.values()) and list_log_folders(storage, backup_dir, LOG_DATA_FOLDER):
        if (end_ts := end_of_files()) > start_ts:
            return LogRange(start_ts, end_ts, start_ts > task_start_ts, lacks_checkpoint=True)
        if (empty := LogRange(start_ts, start_ts, start_ts > task_start_ts)).is_new(time.time()):
            return empty
        raise CorruptionError(
            f"{backup_dir.where}: {CHECKPOINT_FOLDER} {NO_CHECKPOINT}, so the log backup is not "
            "known to be complete up to any time",
            remedy="Try again later, or use another copy",
        )
    end_ts = max([task_start_ts, *checkpoints.values()])
    if start_ts > end_ts:
        raise CorruptionError(
            f"{backup_dir.where}: br log truncate removed the log before {describe_ts(start_ts)}, "
            f"which is after its checkpoint {describe_ts(end_ts)}, so it covers no time",
            remedy="Use a full or incremental backup without --log",
        )
    return LogRange(start_ts, end_ts, is_truncated=start_ts > task_start_ts)


def read_base_truncation(backup_dir: BackupDir) -> int:
    """Return the timestamp up to which `br log truncate --clean-up-compactions` removed the log.

    br records it only in `v1/migrations/BASE`. Return 0 if it is not recorded.
    """
    try:
        with backup_dir.open_file(BASE) as reader:
            data = reader.read_at(0, reader.size)
    except NotFoundError:
        return 0
    return parsed(Migration, data, f"{backup_dir.where}: {BASE}").truncated_to


def _read_small(backup_dir: BackupDir, name: str) -> bytes:
    with backup_dir.open_file(name) as reader:
        return reader.read_at(0, _MAX_TEXT)


def read_store_checkpoints(storage: Storage, backup_dir: BackupDir) -> dict[str, int]:
    """Map each store's ID, as text, to its checkpoint, or to 0 if its file is corrupt.

    Each store saves the checkpoint of the entire task, so one intact file suffices.
    """
    names = list_log_files(storage, backup_dir, CHECKPOINT_FOLDER)
    files = {name: _read_small(backup_dir, name) for name in names if name.endswith(".ts")}
    intact = {name: data for name, data in files.items() if len(data) == _CHECKPOINT_SIZE}
    return {
        name.rpartition("/")[2].removesuffix(".ts"): int.from_bytes(intact.get(name, b""), "little")
        for name in files
    }


def read_truncation(backup_dir: BackupDir) -> int:
    """Return the timestamp before which `br log truncate` removed the log, or 0."""
    try:
        text = _read_small(backup_dir, LOG_TRUNCATION_NAME).strip()
    except NotFoundError:
        return 0
    if not text.isdigit() or int(text) > MAX_TS:
        raise CorruptionError(
            f"{backup_dir.where}: the content of {LOG_TRUNCATION_NAME} is not a timestamp; the "
            "log backup is corrupt"
        )
    return int(text)
