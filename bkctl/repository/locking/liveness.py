"""Determine whether the process that writes an unfinished backup is still running.

`backup.lock` only names the process that started the backup. A run that resumed it is known only
from the store's repository lock, whose heartbeat also works across hosts.
"""

from __future__ import annotations

import time

from bkctl.repository.locking.lease import WHOLE_REPOSITORY, Timing
from bkctl.repository.locking.lock import of_store
from bkctl.repository.locking.owner import Holder, Life, format_time, parse_holder
from bkctl.storage.base import NotFoundError, Storage
from bkctl.storage.stored import open_stored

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


def _holder(storage: Storage, lock: str) -> Holder | None:
    try:
        with open_stored(storage, lock, _MAX_LOCK_BYTES) as stored:
            return parse_holder(stored.stream().take(stored.size))
    except NotFoundError:
        return None


def _process(holder: Holder) -> tuple[object, ...]:
    return holder.host, holder.boot_id, holder.pid_namespace, holder.pid, holder.process_started
