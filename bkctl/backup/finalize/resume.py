"""Takes an unfinished backup up again: what is finished and whole stays, the rest is done anew.

A run writes down its settings when it claims a name, and a record for every range it finishes. A
resumed run must have the same settings; it trusts a record only if it lies in ranges of the plan
and its files are there with their sizes and checksums. All else in the folder is removed.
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

from bkctl.backup.incremental.timestamp_eligibility import was_put_back
from bkctl.backup.model.range_progress import Span, covers, finished_span
from bkctl.backup.model.request import BackupRequest
from bkctl.backup.model.scope import Scope
from bkctl.codec.json_struct import decode
from bkctl.errors import StorageError, UsageError
from bkctl.regions.plan import BackupRange
from bkctl.repository.backup_dir.checkpoint import FinishedRange, keep_checkpoints, read_checkpoints
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import StoreLineage
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.backupmeta.names import KEY_CHECK_SETTING, LOCK_NAME
from bkctl.repository.catalog.summary import Claim, parse_claim, settings_in
from bkctl.repository.locking.owner import this_process
from bkctl.storage.base import Storage, side_by_side
from bkctl.store.open_store import Source

if TYPE_CHECKING:
    from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
    from bkctl.cluster.stores import Stores
    from bkctl.codec.cipher import Cipher

_READ_CHUNK = 4 << 20
BY_TABLE = "by-table"
"""The setting that files are cut by tables: see `bkctl.backup.worker.file_rotation`."""
MERGED_SHA256 = "merged_sha256"
"""Tells the backups that are merged from others of their names."""
_BASE = "base"


class _RecordedSettings(Struct, frozen=True):
    lineages: tuple[StoreLineage, ...] = ()


def claim_info(
    command: str,
    settings: Mapping[str, object],
    lineages: Iterable[StoreLineage] = (),
    **facts: object,
) -> bytes:
    """What a run writes down when it claims a name: who it is, `facts` about it, its settings.

    Of `lineages` the files are left out, which may be very many.
    """
    stores = [
        {"store_id": each.store_id, "lineage": replace(each.lineage, files={}).to_json_dict()}
        for each in lineages
    ]
    if stores:
        facts["lineages"] = stores
    claim = this_process(command, time.time()).identity() | facts | {"settings": settings}
    return json.dumps(claim).encode()


def was_any_put_back(claim: bytes | None, stores: Stores) -> bool:
    """Whether a store was surely put back to an older copy of itself since a backup was begun."""
    try:
        begun = decode(claim or b"{}", _RecordedSettings)
    except ValueError:
        return False  # it is none of bkctl's, which is told elsewhere
    then = {each.store_id: each.lineage for each in begun.lineages}
    return any(
        was_put_back(source, then[source.ident.store_id])
        for source in stores.sources
        if isinstance(source, Source) and source.ident.store_id in then
    )


def settings_of(
    request: BackupRequest, scope: Scope, cluster_id: int, store_id: int, base: str
) -> dict[str, object]:
    """What a resumed run must have in common with the one that began."""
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


def check_same_settings(backup_dir: BackupDir, settings: Mapping[str, object]) -> None:
    """Raise UsageError unless the unfinished backup was begun with these settings.

    Also where there is no unfinished backup of that name, or a finished one.
    """
    if backup_dir.is_complete():
        raise UsageError(f"{backup_dir.where} is complete; there is nothing to resume")
    claim = backup_dir.read_claim()
    if claim is None:
        raise UsageError(f"{backup_dir.where} was never begun; leave --resume out")
    if (parsed := parse_claim(claim)) is not None and parsed.is_deleted:
        raise UsageError(
            f"{backup_dir.where} is half deleted; let bkctl prune finish that, and begin a new "
            "backup under another --name"
        )
    begun = settings_in(claim)
    if not begun:
        raise UsageError(f"{backup_dir.where} was not begun by bkctl; give another --name")
    is_of_any_base = _is_of_any_base(claim)
    for name in dict.fromkeys([*settings, *begun]):
        if name == _BASE and is_of_any_base:
            continue
        if name == MERGED_SHA256 and name not in begun:
            continue  # earlier releases did not write it down
        value = settings.get(name)
        if begun.get(name) != value and name == MERGED_SHA256:
            raise UsageError(
                f"{backup_dir.where} was begun before a backup that it is merged from was taken "
                "anew; begin a new one under another --name"
            )
        if begun.get(name) != value:
            raise UsageError(
                f"{backup_dir.where} was begun with {name} {begun.get(name)!r}, now it is "
                f"{value!r}; give the same, or begin a new backup under another --name"
            )


def _is_of_any_base(claim: bytes | None) -> bool:
    """Whether a backup was begun at a timestamp, whichever backup ends there.

    Then it read of all keys only what changed since. Parts of a backup have to agree on a base.
    """
    begun = parse_claim(claim)
    return begun is not None and not begun.base and not begun.is_parted


def begun_by_table(backup_dir: BackupDir, schemas: bool | None) -> bool:
    """Whether the unfinished backup's files are cut by tables; it is taken up the same way.

    Raises UsageError where `schemas` asks for the other.
    """
    if (claim := backup_dir.read_claim()) is None:
        return False
    is_by_table = settings_in(claim).get(BY_TABLE) is True
    if schemas is not None and schemas != is_by_table:
        given, other = ("--schemas", "without") if schemas else ("--no-schemas", "with")
        raise UsageError(
            f"{backup_dir.where} was begun {other} schemas; leave {given} out, or begin a new "
            "backup under another --name"
        )
    return is_by_table


def cipher_settings(cipher: Cipher | None) -> dict[str, object]:
    """What a claim says of the encryption: the method, and what tells another key from the same."""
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
    """What need not be done again, in key order; removes all else that earlier runs left.

    `ranges` are the plan's, in key order. Each record that is kept lies in them, and apart from the
    others. `replica_statuses` tell for which keys the store's raft log has more than the store, and
    `written_at` when the store was written to last, in unix seconds. `others` are names of files
    that stay, too.
    """
    claim = backup_dir.read_claim()
    # Earlier releases did not write down what state of a store they read.
    is_as_it_was = written_at <= _begun_at(claim)
    if _is_of_any_base(claim):
        # What the base does not have was not read in full.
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
        if _may_lack_log(record, span, logged) or span[0] < end or not covers(ranges, span):
            continue
        if record.as_of == _state_at(ranges, span) or (is_as_it_was and not record.as_of):
            records.append(record)
            end = span[1]
    kept = whole_of_records(backup_dir, records)
    wanted = keep_checkpoints(storage, backup_dir.name, kept)
    wanted.update(map(backup_dir.object_name, (LOCK_NAME, *others)))
    wanted.update(backup_dir.object_name(file.name) for record in kept for file in record.files)
    useless = [info.name for info in backup_dir.list_files() if info.name not in wanted]
    storage.delete_all(useless)
    storage.discard_staging(backup_dir.name)
    return kept


def _begun_at(claim: bytes | None) -> float:
    """When a backup was begun, in unix seconds; 0 where its claim does not say."""
    started_at = (parse_claim(claim) or Claim()).started_at
    try:
        return datetime.fromisoformat(started_at.replace("Z", "+00:00")).timestamp()
    except (ValueError, OverflowError, OSError):
        return 0.0


def _state_at(ranges: Sequence[BackupRange], span: Span) -> tuple[int, ...]:
    """The state that is read where a span begins; what was read of another does not go with it."""
    number = bisect_right(ranges, span[0], key=lambda brange: brange.data_start_key) - 1
    return ranges[number].as_of


def _may_lack_log(record: FinishedRange, span: Span, logged: KeySet) -> bool:
    """Whether a range was perhaps read without what the raft log has for it, which is `logged`."""
    if record.record is None or not record.record.is_alone:
        return False
    return bool(logged.within(KeyRange(span[0][1:], span[1][1:])))


def whole_of_records(
    backup_dir: BackupDir, records: Sequence[FinishedRange]
) -> list[FinishedRange]:
    """Those of the records whose files are all there, with their sizes and hashes."""
    whole = side_by_side(lambda record: _is_whole(backup_dir, record), records)
    return [record for record, is_whole in zip(records, whole, strict=True) if is_whole]


def _is_whole(backup_dir: BackupDir, record: FinishedRange) -> bool:
    return all(_is_file_whole(backup_dir, file) for file in record.files)


def _is_file_whole(backup_dir: BackupDir, file: BackupFile) -> bool:
    try:
        with backup_dir.open_file(file.name) as reader:
            if reader.size != file.size:
                return False
            if not file.sha256:  # rows that were exported have none
                return True
            digest = hashlib.sha256()
            for offset in range(0, reader.size, _READ_CHUNK):
                digest.update(reader.read_at(offset, _READ_CHUNK))
            return digest.digest() == file.sha256
    except StorageError:
        return False
