"""Acquire the repository locks that decide which runs may write concurrently.

    bkctl.lock                      the entire repository: for prune, delete, merge and seal
    .bkctl-locks/store-CLUSTER-ID   backups of one store (ID 0: of all stores of a cluster)
    .bkctl-locks/marks-TOKEN        changes to pins and tags, any number at once

bkctl.lock conflicts with every lock in the directory; those conflict only with themselves and with
bkctl.lock. A storage cannot create several objects atomically, so a run creates its own lock, then
looks for conflicting locks, and backs off if it finds one. Two runs never both proceed, because the
later one sees the earlier lock. Both may back off; a backup then retries after a short delay, and
other commands retry immediately.

The `lease` module describes how a single lock is held, lost and taken over. A stale conflicting
lock is only removed, by a temporary holder that is marked as such and blocks no other run.
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from bkctl.errors import CancelledError, RepositoryLockedError, StorageError
from bkctl.process import progress
from bkctl.repository.backupmeta.names import LOCKS_FOLDER, REPOSITORY_LOCK_NAME
from bkctl.repository.locking.lease import ADVICE, WHOLE_REPOSITORY
from bkctl.repository.locking.lease import Lockable as Lockable
from bkctl.repository.locking.lease import LockLostError as LockLostError
from bkctl.repository.locking.lease import RepositoryLock as RepositoryLock
from bkctl.repository.locking.lease import Timing as Timing
from bkctl.storage.base import DeniedError, NotFoundError, Storage
from bkctl.verdict.notice import Message, Notify, routine

_TRIES = 10
_MAX_SLEEP = 1.0


def of_store(cluster_id: int, store_id: int) -> Lockable:
    """Describe the repository lock that a backup of this store must hold.

    `store_id` is 0 for a backup of an entire cluster, or if the store is unknown.
    """
    whose = f"store {store_id}" if store_id else "the cluster"
    return Lockable(
        f"{LOCKS_FOLDER}/store-{cluster_id}-{store_id}.lock",
        f"{whose}'s part of the repository",
        REPOSITORY_LOCK_NAME,
    )


def pins_and_tags_lock() -> Lockable:
    """Describe the repository lock that a run must hold to change a backup's pin or tags.

    Several runs can hold such locks at once, because each call returns a new lock file name. They
    conflict only with the lock on the entire repository, bkctl.lock.
    """
    name = f"{LOCKS_FOLDER}/marks-{os.urandom(8).hex()}.lock"
    return Lockable(name, "the repository", REPOSITORY_LOCK_NAME)


def _say_nothing(message: Message) -> None:
    del message


@contextmanager
def repository_lock(
    storage: Storage,
    command: str,
    *,
    timing: Timing | None = None,
    notify: Notify = _say_nothing,
    of: Lockable = WHOLE_REPOSITORY,
    wait: float = 0.0,
    is_cancelled: Callable[[], bool] = lambda: False,
) -> Iterator[RepositoryLock]:
    """Hold a repository lock during the `with` block, sending heartbeats from a thread.

    `command` names this run in messages. No lock is taken on a storage that discards its data.
    `notify` receives a message about each wait or takeover. Raise RepositoryLockedError if a
    conflicting lock is still held after `wait` seconds, or CancelledError if `is_cancelled` becomes
    true while waiting.
    """
    timing = _with_cancellable_sleep(timing or Timing(), is_cancelled)
    lock = RepositoryLock(storage, command, timing, notify, of)
    if storage.discards:
        yield lock
        return
    LockAcquirer(storage, command, timing, notify, lock).take_within(wait)
    heartbeat_thread = _HeartbeatThread(lock, notify)
    heartbeat_thread.start()
    try:
        yield lock
    finally:
        heartbeat_thread.stop()


def _with_cancellable_sleep(timing: Timing, is_cancelled: Callable[[], bool]) -> Timing:
    """Return `timing` with a sleep function that raises CancelledError on cancellation."""

    def check() -> None:
        if is_cancelled():
            raise CancelledError(0)

    def sleep(seconds: float) -> None:
        while seconds > 0:
            check()
            timing.sleep(min(seconds, _MAX_SLEEP))
            seconds -= _MAX_SLEEP
        check()

    return replace(timing, sleep=sleep)


class LockAcquirer:
    """Acquires a repository lock while making sure that no conflicting lock is held."""

    def __init__(
        self,
        storage: Storage,
        command: str,
        timing: Timing,
        notify: Notify,
        lock: RepositoryLock,
    ) -> None:
        self._storage, self._command, self._timing = storage, command, timing
        self._notify, self._lock = notify, lock

    def take_within(self, wait: float) -> None:
        """Acquire the lock, retrying for up to `wait` seconds."""
        timing = self._timing
        until = timing.monotonic() + wait
        has_notified = False
        while True:
            try:
                self.take()
                return
            except RepositoryLockedError as locked_error:
                seconds_left = until - timing.monotonic()
                if seconds_left <= 0:
                    raise
                if not has_notified:
                    self._notify(
                        routine(f"{locked_error.problem}; waiting {seconds_left:.0f} s at most")
                    )
                    has_notified = True
            # Add jitter, so that waiting runs do not retry at the same moment.
            timing.sleep(min(seconds_left, timing.poll * random.uniform(0.5, 1.5)))

    def take(self) -> None:
        """Acquire the lock, or raise RepositoryLockedError."""
        for _ in range(_TRIES):
            dead = {
                rival.of.name: rival.find_dead(as_rival=True) for rival in self._conflicting_locks()
            }
            self._lock.acquire()
            try:
                # Check again: only from now on is every new run certain to see this lock.
                is_alone = all(
                    rival.clear(dead.get(rival.of.name)) for rival in self._conflicting_locks()
                )
            except BaseException:
                with suppress(StorageError):
                    self._lock.release()
                raise
            if is_alone:
                return
            self._lock.release()
            if self._lock.of.rivals == REPOSITORY_LOCK_NAME:
                self._timing.sleep(self._timing.again * random.uniform(0.5, 1.5))
        raise RepositoryLockedError(
            f"{self._storage.url}: cannot lock {self._lock.of.what}: another run keeps trying to "
            f"lock it at the same time",
            remedy=ADVICE,
        )

    def _conflicting_locks(self) -> list[RepositoryLock]:
        """Return the locks that may currently conflict with this one."""
        rivals = self._lock.of.rivals
        names = [rivals] if rivals else []
        if rivals.endswith("/"):
            with suppress(NotFoundError):
                names = [info.name for info in self._storage.list(rivals)]
        about = (self._storage, self._command, self._timing, self._notify)
        return [RepositoryLock(*about, Lockable(name, "the repository")) for name in names]


class _HeartbeatThread(threading.Thread):
    """A background thread that renews a repository lock until it is stopped, and then releases it.

    Using a thread keeps slow storage from delaying the run's work or its exit.
    """

    def __init__(self, lock: RepositoryLock, notify: Notify) -> None:
        super().__init__(name="repository-lock", daemon=True)
        self._lock, self._notify = lock, notify
        self._stopped = threading.Event()

    def run(self) -> None:
        progress.ignore_this_thread()
        while not self._stopped.wait(self._lock.timing.heartbeat):
            # A failed heartbeat may succeed next time; `check` decides whether the lock is lost.
            with suppress(StorageError):
                self._lock.renew()
        self._release()

    def _release(self) -> None:
        try:
            self._lock.release()
        except DeniedError as e:
            self._notify(
                f"the lock is left behind, and can stop the next run: {e}. Allow this user to "
                "delete the repository's locks"
            )
        except StorageError:
            return  # The next run takes the lock over.

    def stop(self) -> None:
        """Release the lock, waiting at most `Timing.release` seconds."""
        self._stopped.set()
        half = self._lock.timing.release / 2
        self.join(half)
        if self.is_alive():
            # A failing renewal is retried for minutes, while a deletion may succeed right away.
            releasing = threading.Thread(target=self._release, name=self.name, daemon=True)
            releasing.start()
            releasing.join(half)
