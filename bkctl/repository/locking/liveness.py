"""Determine whether the process that writes a backup, or holds a lock, is still running.

`backup.lock` only names the process that started the backup. A run that resumed it is known only
from the store's repository lock, whose heartbeat also works across hosts.
"""

from __future__ import annotations

import random
import re
import time
from collections.abc import Iterable

from bkctl.errors import RepositoryLockedError
from bkctl.process import idle
from bkctl.repository.backupmeta.names import PARTS_FOLDER
from bkctl.repository.locking.lease import WHOLE_REPOSITORY, Timing
from bkctl.repository.locking.lock import of_store
from bkctl.repository.locking.owner import Holder, Life, format_time, parse_holder
from bkctl.storage.base import NotFoundError, ObjectInfo, Storage
from bkctl.storage.stored import open_stored

PART_LOCK = re.compile(rf"/{PARTS_FOLDER}/store-[0-9]+\.lock$")
ACTIVE_PART_SECONDS = 600
_MAX_LOCK_BYTES = 64 << 10
# Allow for clock skew between hosts; an older heartbeat does not prove that a run is alive.
_RECENT = 3 * Timing().dead_after


def is_running(storage: Storage, claim: bytes, cluster_id: int, store_id: int) -> bool | None:
    """Return whether a process is still writing an unfinished backup, or None if that is unknown.

    `claim` is the contents of the backup's backup.lock file. `store_id` is 0 for a backup of
    several stores. Raise StorageError if the storage fails.
    """
    starter = parse_holder(claim)
    if not starter.boot_id:
        return None
    if starter.life() is Life.ALIVE:
        return True
    names = (of_store(cluster_id, store_id).name, WHOLE_REPOSITORY.name)
    found = [holder for name in names if (holder := _holder(storage, name)) is not None]
    holders = [holder for holder in found if holder.life() is not Life.GONE]
    since = format_time(time.time() - _RECENT)
    if any(_process(each) == _process(starter) and each.heartbeat_at > since for each in holders):
        return True
    return None if holders else False


def is_store_backup_running(objects: Iterable[ObjectInfo], now: float) -> bool:
    """Return whether one of the stores of a backup is still being backed up.

    `objects` are the files in the backup's directory. A recently renewed lock file among them shows
    that a run is active.
    """
    return any(
        PART_LOCK.search(info.name) and abs(now - info.modified) < ACTIVE_PART_SECONDS
        for info in objects
    )


def working_holder(storage: Storage, lock: str) -> Holder | None:
    """Return a lock's holder, unless it has ended or sends no heartbeats.

    A scheduled command that only makes no progress ends itself (`bkctl.process.watchdog`).
    """
    holder, now = _holder(storage, lock), time.time()
    if holder is None or holder.life() is Life.GONE:
        return None
    is_recent = format_time(now - _RECENT) < holder.heartbeat_at < format_time(now + _RECENT)
    return holder if is_recent else None


def await_turn(storage: Storage, refusal: RepositoryLockedError) -> None:
    """Wait while a run works under the lock of a `refusal`; raise that if its holder is stuck."""
    if not refusal.lock or (
        not working_holder(storage, refusal.lock) and _holder(storage, refusal.lock)
    ):
        raise refusal
    while working_holder(storage, refusal.lock):
        idle.pause(Timing().poll * random.uniform(0.5, 1.5))


def _holder(storage: Storage, lock: str) -> Holder | None:
    try:
        with open_stored(storage, lock, _MAX_LOCK_BYTES) as stored:
            return parse_holder(stored.stream().take(stored.size))
    except NotFoundError:
        return None


def _process(holder: Holder) -> tuple[object, ...]:
    return holder.host, holder.boot_id, holder.pid_namespace, holder.pid, holder.process_started
