"""Appends a migration to a log backup, under br's locks.

    v1/LOCK.READ.RANDOM    keeps `br log truncate` from merging the migrations meanwhile
    v1/APPEND_LOCK.WRIT    keeps others from taking the same number
    LOCK.INTENT.UUID       announces a lock; it is taken only if no rival appears afterwards

br's locks never expire. bkctl holds them for a few requests, in a process that outlives a kill of
the command. If that process dies too, the next restore removes them.

Source: br/pkg/storage/locking.go, and `AppendMigration` in br/pkg/stream/stream_metas.go.
"""

from __future__ import annotations

import os
import random
import socket
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
from fastcrc import crc64
from msgspec import Meta, Struct

from bkctl.codec.proto.log_backup_pb2 import Migration
from bkctl.errors import StorageError
from bkctl.process import interrupts
from bkctl.process.workers.detached import call_detached
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.repository.catalog.logs.log_backup import BASE, MIGRATIONS_FOLDER
from bkctl.storage.base import NotFoundError, Storage, map_concurrently
from bkctl.storage.br_folder import BrFolder
from bkctl.storage.url import StorageSpec, open_backend

_LOCK, _APPEND_LOCK = f"{LOG_DATA_FOLDER}/LOCK", f"{LOG_DATA_FOLDER}/APPEND_LOCK"
_RIVALS = f"{_LOCK}.WRIT", _APPEND_LOCK
_VERSION = 2
_HINT = "bkctl restore --tidb: AppendMigration"
_PATIENCE_SECONDS = 600.0
_STALE_SECONDS = 600.0


class _LockMeta(Struct, frozen=True):
    locked_at: Annotated[datetime, Meta(tz=True)]
    locker_host: str
    locker_pid: int
    txn_id: bytes
    owner_id: str
    lock_type: str
    hint: str


def open_log(spec: StorageSpec) -> Storage:
    """Open a log backup's storage for adding files."""
    if spec.scheme == "local":
        return BrFolder(Path(spec.path), strict=MIGRATIONS_FOLDER)
    return open_backend(spec)


def append_obstacle(storage: Storage, owner: str) -> str:
    """Return what keeps the restore `owner` from appending a migration now, or "".

    Raise CorruptionError if a migration is corrupt.
    """
    if rivals := [e for e in _locks(storage, _RIVALS) if not _is_left_over(storage, e, owner)]:
        return f"it is locked by {rivals[0]}"
    for name, migration in _read(storage).items():
        if migration.version > _VERSION or not (name == BASE or _number(name)):
            return f"{name} is not a migration that bkctl knows"
    return ""


def name_restore(spec: StorageSpec, path: str, owner: str, wait: Callable[[float], None]) -> None:
    """Make sure that exactly one migration names the `extbackupmeta` file `path`.

    `owner` identifies the restore, of which no other run may be alive. Raise StorageError if the
    log stays locked.
    """
    until = time.monotonic() + _PATIENCE_SECONDS
    while rival := call_detached("the log's migration", partial(_try_append, spec, path, owner)):
        if time.monotonic() > until:
            raise StorageError(
                f"{spec}: the log backup is still locked by {rival}. If the process that "
                "this file names has ended, delete the file"
            )
        wait(random.uniform(1, 3))


def _try_append(spec: StorageSpec, path: str, owner: str) -> str:
    """Append the migration if it is missing, or return the name of a lock that prevents it."""
    with open_log(spec) as storage, interrupts.deferred(), ExitStack() as held:
        locks = _locks(storage, (_LOCK, _APPEND_LOCK))
        storage.delete_all([name for name in locks if _is_left_over(storage, name, owner)])
        until = time.monotonic() + _STALE_SECONDS / 2
        for target, rivals, kind in (
            (f"{_LOCK}.READ.{random.getrandbits(63):016x}", _RIVALS[0], "migration-read"),
            (f"{_APPEND_LOCK}.WRIT", _APPEND_LOCK, "migration-append"),
        ):
            if rival := _try_lock(storage, target, rivals, owner, kind, held):
                return rival
        found = _read(storage)
        # br refuses a log in which a finished restore is named twice.
        if not any(path in each.ingested_sst_paths for each in found.values()):
            number = max(map(_number, found), default=0) + 1
            name = f"{MIGRATIONS_FOLDER}/{number:08}_{crc64.go_iso(path.encode()):016X}.mgrt"
            migration = Migration(version=_VERSION, creator="bkctl", ingested_sst_paths=[path])
            if time.monotonic() > until:
                raise StorageError(f"{storage.url}: the storage is too slow; try again later")
            storage.write(name, migration.SerializeToString())
    return ""


def _try_lock(
    storage: Storage, target: str, rivals: str, owner: str, kind: str, held: ExitStack
) -> str:
    """Take the lock `target` until `held` ends, or return a file with the prefix `rivals`."""
    txn, now = uuid.uuid4(), datetime.now(UTC)
    intent = f"{target}.INTENT.{txn.hex}"
    meta = _LockMeta(now, socket.gethostname(), os.getpid(), txn.bytes, owner, kind, _HINT)
    content = msgspec.json.encode(meta)

    def rival() -> str:
        return next((name for name in _locks(storage, (rivals, target)) if name != intent), "")

    def unlock() -> None:
        with suppress(NotFoundError):
            if storage.read(target) == content:
                storage.delete(target)

    if found := rival():
        return found
    try:
        # br's intents are empty, but it looks only at their names.
        storage.write(intent, content)
        if not (found := rival()):
            held.callback(unlock)
            storage.write(target, content)
    finally:
        storage.delete(intent)
    return found


def _locks(storage: Storage, prefixes: tuple[str, ...]) -> list[str]:
    names = (f"{LOG_DATA_FOLDER}/{each}" for each in storage.list_names(LOG_DATA_FOLDER))
    return [name for name in names if name.startswith(prefixes)]


def _is_left_over(storage: Storage, name: str, owner: str) -> bool:
    """Return whether a lock is that of a bkctl that has died."""
    try:
        meta = msgspec.json.decode(storage.read(name), type=_LockMeta)
    except (NotFoundError, msgspec.DecodeError):
        return False
    is_old = (datetime.now(UTC) - meta.locked_at).total_seconds() > _STALE_SECONDS
    return meta.hint == _HINT and (meta.owner_id == owner or is_old)


def _read(storage: Storage) -> dict[str, Migration]:
    def read(name: str) -> tuple[str, Migration]:
        return name, parsed(Migration, storage.read(name), f"{storage.url}: {name}")

    return dict(map_concurrently(read, (each.name for each in storage.list(MIGRATIONS_FOLDER))))


def _number(name: str) -> int:
    digits = name.rpartition("/")[2][:8]
    return int(digits) if digits.isdecimal() else 0
