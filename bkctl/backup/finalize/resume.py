"""Resume an incomplete backup: keep the valid checkpointed ranges, and back up the rest again.

A run records its settings when it reserves a name, and writes a checkpoint for each finished range.
A resumed run must have the same settings. It trusts a checkpoint only if the range is within the
plan and its files exist with the recorded sizes and checksums. Everything else in the backup
directory is removed.
"""

from __future__ import annotations

import hashlib
import json
import time
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.incremental.timestamp_eligibility import was_replaced_with_older_copy
from bkctl.backup.request import BackupRequest
from bkctl.codec.json_struct import decode
from bkctl.errors import StorageError, UsageError
from bkctl.regions.plan import BackupRange
from bkctl.repository.backup_dir.checkpoint import FinishedRange, keep_checkpoints, read_checkpoints
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import StoreLineage
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet, UncoveredKeys
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.backupmeta.names import KEY_CHECK_SETTING, LOCK_NAME
from bkctl.repository.catalog.summary import Claim, parse_claim, settings_in
from bkctl.repository.locking.owner import this_process
from bkctl.source.model.range_progress import Span, covers, finished_span
from bkctl.source.model.scope import Scope
from bkctl.source.plan.damaged_store import digest_of_keys
from bkctl.storage.base import Storage, map_concurrently
from bkctl.store.open_store import Source

if TYPE_CHECKING:
    from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
    from bkctl.cluster.stores import Stores
    from bkctl.codec.cipher import Cipher

_READ_CHUNK = 4 << 20
BY_TABLE = "by-table"
"""The setting that is true if files are split by table (`bkctl.source.worker.file_rotation`)."""
MERGED_SHA256 = "merged_sha256"
"""The setting that distinguishes a merge's source backups from later backups
with the same names.
"""
_BASE = "base"


class _RecordedSettings(Struct, frozen=True):
    lineages: tuple[StoreLineage, ...] = ()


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


def was_any_store_reverted(claim: bytes | None, stores: Stores) -> bool:
    """Return whether any store was definitely replaced with an older copy after
    the backup started.
    """
    try:
        recorded = decode(claim or b"{}", _RecordedSettings)
    except ValueError:
        return False  # not bkctl's marker; `check_same_settings` reports that
    lineages_at_start = {each.store_id: each.lineage for each in recorded.lineages}
    return any(
        was_replaced_with_older_copy(source, lineages_at_start[source.ident.store_id])
        for source in stores.sources
        if isinstance(source, Source) and source.ident.store_id in lineages_at_start
    )


def build_resume_settings(
    request: BackupRequest, scope: Scope, cluster_id: int, store_id: int, base: str
) -> dict[str, object]:
    """Return the settings that must be the same in a resumed run as in the original run."""
    return {
        "cluster_id": cluster_id,
        "store_id": store_id,
        "start_ts": scope.start_ts,
        "end_ts": scope.end_ts,
        "start_key": scope.start_key.hex().upper(),
        "end_key": scope.end_key.hex().upper(),
        "mode": scope.mode,
        "cf": scope.family if scope.is_raw else "",
        "compression": request.compression.codec,
        "compression_level": request.compression.level,
        "sst_max_size": request.sst_max_size,
        **({_BASE: base} if base else {}),
        **({"filter": list(request.tables.texts)} if request.tables is not None else {}),
        **request.compared,
        **cipher_settings(request.cipher),
    }


def lost_settings(lost: Iterable[UncoveredKeys]) -> dict[str, object]:
    """Return a backup setting that holds a digest of the keys omitted because of corruption.

    A backup can be resumed only with the same settings. This setting therefore prevents resuming if
    the set of unreadable keys has changed.
    """
    return {"skip-damaged (a hash of the lost keys)": digest_of_keys(lost)}


def check_same_settings(backup_dir: BackupDir, settings: Mapping[str, object]) -> None:
    """Raise UsageError unless the incomplete backup was started with these settings.

    Also raise it if the backup does not exist or is already complete.
    """
    if backup_dir.is_complete():
        raise UsageError(
            f"{backup_dir.where} is already a complete backup; there is nothing to resume. For a "
            "new backup, remove --resume and specify a different --name"
        )
    claim = backup_dir.read_claim()
    if claim is None:
        raise UsageError(
            f"cannot resume {backup_dir.where}: no such backup was started; run the command "
            "without --resume"
        )
    if (parsed := parse_claim(claim)) is not None and parsed.is_deleted:
        raise UsageError(
            f"{backup_dir.where} is being deleted; run bkctl prune to finish deleting it, and "
            "start a new backup with a different --name"
        )
    recorded = settings_in(claim)
    if not recorded:
        raise UsageError(
            f"{backup_dir.where} was not started by bkctl and cannot be resumed; start a new "
            "backup with a different --name"
        )
    is_of_any_base = _is_of_any_base(claim)
    for name in dict.fromkeys([*settings, *recorded]):
        if name == _BASE and is_of_any_base:
            continue
        if name == MERGED_SHA256 and name not in recorded:
            continue  # earlier releases did not record this setting
        value = settings.get(name)
        if recorded.get(name) != value and name == MERGED_SHA256:
            raise UsageError(
                f"cannot resume the merge into {backup_dir.where}: a source backup was replaced "
                "after the merge started; start a new merge with a different --name"
            )
        if recorded.get(name) != value:
            raise UsageError(
                f"{backup_dir.where} was started with {name} {recorded.get(name)!r}, but this run "
                f"has {value!r}; a backup can be continued only with the same settings, so use "
                "the original setting, or start a new backup with a different --name"
            )


def _is_of_any_base(claim: bytes | None) -> bool:
    """Return whether an interrupted backup was started without a base backup and without `--part`.

    Such a backup is not tied to a base, so the run that resumes it may choose one. `claim` is the
    content of the backup's in-progress marker file.
    """
    parsed = parse_claim(claim)
    return parsed is not None and not parsed.base and not parsed.is_parted


def was_started_by_table(backup_dir: BackupDir, schemas: bool | None) -> bool:
    """Return whether an interrupted backup wrote separate SST files for each table, as br needs.

    The resumed backup must do the same. `schemas` is True for `--schemas`, False for
    `--no-schemas`, and otherwise None. Raise UsageError if that option contradicts the interrupted
    backup.
    """
    if (claim := backup_dir.read_claim()) is None:
        return False
    is_by_table = settings_in(claim).get(BY_TABLE) is True
    if schemas is not None and schemas != is_by_table:
        conflicting_flag, with_or_without = (
            ("--schemas", "without") if schemas else ("--no-schemas", "with")
        )
        raise UsageError(
            f"{backup_dir.where} was started {with_or_without} schemas; remove "
            f"{conflicting_flag} to resume it, or start a new backup with a different --name"
        )
    return is_by_table


def cipher_settings(cipher: Cipher | None) -> dict[str, object]:
    """Return the encryption settings to record in a backup's in-progress marker file.

    These are the encryption method, and a check value that identifies the key.
    """
    if cipher is None:
        return {}
    return {"crypter.method": cipher.method, KEY_CHECK_SETTING: cipher.check_value}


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
    if _is_of_any_base(claim):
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
    storage.delete_all(useless)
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
            if not file.sha256:  # files of exported rows have no digest
                return True
            digest = hashlib.sha256()
            for offset in range(0, reader.size, _READ_CHUNK):
                digest.update(reader.read_at(offset, _READ_CHUNK))
            return digest.digest() == file.sha256
    except StorageError:
        return False
