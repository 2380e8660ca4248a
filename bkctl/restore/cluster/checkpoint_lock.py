"""Keeps two runs of one restore from sharing its checkpoint.

    NAME.lock      a repository lock, which works in any storage
    NAME.running   in a directory, an empty file that the run holds a `flock` on

A repository lock needs minutes to tell that a run has died in another container or before a
reboot. The kernel releases a `flock` at once.
"""

from __future__ import annotations

import fcntl
import math
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from msgspec import Struct

from bkctl.errors import RepositoryLockedError, StorageError, UsageError
from bkctl.process.files.access import FILE_MODE
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.ownership import resolve_links
from bkctl.process.files.reads import retried
from bkctl.repository.locking.lock import (
    Lockable,
    LockLostError,
    RepositoryLock,
    Timing,
    repository_lock,
)
from bkctl.repository.locking.owner import parse_holder, this_process
from bkctl.storage.base import ChangedError, NotFoundError, Storage
from bkctl.storage.durable import make_directories
from bkctl.storage.url import OpenedStorage, StorageSpec
from bkctl.verdict.notice import Notify

_MAX_LOCK_BYTES = 64 << 10
_storage = OpenedStorage()


class LockPermit(Struct, frozen=True):
    """Lets a local worker write while the lock `name` has its run's `token`.

    `place` is None without a checkpoint. If that `is_optional`, its storage may fail.
    """

    place: StorageSpec | None = None
    name: str = ""
    token: str = ""
    is_optional: bool = False

    def __call__(self, pd: object) -> float:
        """Return an infinite deadline for a write, or raise StorageError if the lock is lost."""
        if self.place is None:
            return math.inf
        try:
            seen = _storage.get(self.place).read(self.name, _MAX_LOCK_BYTES)
        except NotFoundError:
            seen = b""
        except StorageError:
            if not self.is_optional:
                raise
            return math.inf
        # On a full disk, a lock consists of zeros, and only the main process knows its own.
        if not seen or (any(seen) and parse_holder(seen).token != self.token):
            raise LockLostError(
                f"{self.place.display}: the lock of this restore's checkpoint was removed or taken "
                "over, so this run has stopped loading data"
            )
        return math.inf


@contextmanager
def checkpoint_lock(
    storage: Storage,
    folder: Path | None,
    name: str,
    warn: Notify,
    *,
    is_shared: bool,
) -> Iterator[RepositoryLock]:
    """Lock the checkpoint `name`, or raise UsageError if another run holds the lock.

    `folder` is the storage's directory, if it is one. If it `is_shared`, other machines may hold a
    `flock` that this one does not see.
    """
    own = Lockable(f"{name}.lock", "the checkpoint of this restore")
    with ExitStack() as stack:
        if folder is not None and stack.enter_context(_flocked(folder / f"{name}.running")):
            _remove_dead_lock(storage, own.name, is_shared=is_shared)
        try:
            lock = stack.enter_context(repository_lock(storage, "restore", notify=warn, of=own))
        except RepositoryLockedError as e:
            raise UsageError(
                f"{e}. If its machine has failed, "
                f"repeat the command {Timing().dead_after:.0f} s after the last heartbeat"
            ) from None
        yield lock


@contextmanager
def _flocked(path: Path) -> Iterator[bool]:
    """Try to `flock` a file, which exists only while locked, and yield whether that worked."""
    with ExitStack() as stack:
        is_held = False
        # The repository lock then decides alone, and reports a directory that is not writable.
        with suppress(OSError):
            make_directories(resolve_links(path.parent))
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, FILE_MODE)
            stack.callback(close_descriptor, fd)
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            is_held = os.path.samestat(retried(os.fstat, fd), path.stat())
        try:
            yield is_held
        finally:
            if is_held:
                with suppress(OSError):
                    path.unlink()


def _remove_dead_lock(storage: Storage, name: str, *, is_shared: bool) -> None:
    with suppress(NotFoundError, ChangedError):
        seen = storage.read(name, _MAX_LOCK_BYTES)
        holder, here = parse_holder(seen), this_process("", 0)
        # The containers of one machine have the same boot ID, and a reboot keeps the host name.
        if not is_shared or holder.host == here.host or holder.boot_id == here.boot_id != "":
            storage.exchange(name, seen, None)
