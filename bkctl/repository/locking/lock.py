"""The locks of a repository: which runs may write there at once.

    bkctl.lock                        all of it: for prune, delete, merge and seal
    .bkctl-locks/store-CLUSTER-ID     for backups of one store (ID 0: of a cluster's stores as one)
    .bkctl-locks/marks-TOKEN          for whoever pins or tags, any number at once

The first one excludes those in the folder, and each of them only itself and the first. A storage
creates one object at a time, so each side creates its own lock, then looks for the other's, and
steps back if it finds one. Never do both go on: whoever creates its lock last finds the other one.
That both step back can happen; a backup then tries again after a moment, all others at once.

`lock_object` tells how a single lock is held, lost, and taken over from the dead. Those of the
other side are only cleared away, by a holder that says so and is in nobody's way.
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from bkctl.errors import CancelledError, RepositoryLockedError, StorageError
from bkctl.repository.backupmeta.names import LOCKS_FOLDER, REPOSITORY_LOCK_NAME
from bkctl.repository.locking.lease import ADVICE, WHOLE_REPOSITORY
from bkctl.repository.locking.lease import Lockable as Lockable
from bkctl.repository.locking.lease import LockLostError as LockLostError
from bkctl.repository.locking.lease import RepositoryLock as RepositoryLock
from bkctl.repository.locking.lease import Timing as Timing
from bkctl.storage.base import NotFoundError, Storage

_TRIES = 10
_MAX_NAP = 1.0


def of_store(cluster_id: int, store_id: int) -> Lockable:
    """What a backup of one store locks; `store_id` is 0 for that of a cluster, or if unknown."""
    whose = f"store {store_id}" if store_id else "the cluster"
    return Lockable(
        f"{LOCKS_FOLDER}/store-{cluster_id}-{store_id}.lock",
        f"{whose}'s part of the repository",
        REPOSITORY_LOCK_NAME,
    )


def of_marks() -> Lockable:
    """What a run locks that changes marks: it only keeps those away that remove backups."""
    name = f"{LOCKS_FOLDER}/marks-{os.urandom(8).hex()}.lock"
    return Lockable(name, "the repository", REPOSITORY_LOCK_NAME)


def _say_nothing(message: str) -> None:
    del message


@contextmanager
def repository_lock(
    storage: Storage,
    command: str,
    *,
    timing: Timing | None = None,
    notify: Callable[[str], None] = _say_nothing,
    of: Lockable = WHOLE_REPOSITORY,
    wait: float = 0.0,
    is_cancelled: Callable[[], bool] = lambda: False,
) -> Iterator[RepositoryLock]:
    """Hold the lock within the block, its heart beating in a thread; `command` is for messages.

    A storage that keeps nothing needs none. `notify` is told, in a line, of a wait and of a lock
    taken over. Raises RepositoryLockedError where another run holds it, or one that excludes it,
    and does so for `wait` seconds, CancelledError where `is_cancelled` meanwhile.
    """
    timing = _breaking_off(timing or Timing(), is_cancelled)
    lock = RepositoryLock(storage, command, timing, notify, of)
    if storage.discards:
        yield lock
        return
    Taking(storage, command, timing, notify, lock).take_within(wait)
    heart = _Heart(lock)
    heart.start()
    try:
        yield lock
    finally:
        heart.stop()


def _breaking_off(timing: Timing, is_cancelled: Callable[[], bool]) -> Timing:
    """A timing whose sleep ends with CancelledError once the run is to stop."""

    def check() -> None:
        if is_cancelled():
            raise CancelledError(0)

    def sleep(seconds: float) -> None:
        while seconds > 0:
            check()
            timing.sleep(min(seconds, _MAX_NAP))
            seconds -= _MAX_NAP
        check()

    return replace(timing, sleep=sleep)


class Taking:
    """Takes a lock that others exclude."""

    def __init__(
        self,
        storage: Storage,
        command: str,
        timing: Timing,
        notify: Callable[[str], None],
        lock: RepositoryLock,
    ) -> None:
        self._storage, self._command, self._timing = storage, command, timing
        self._notify, self._lock = notify, lock

    def take_within(self, wait: float) -> None:
        """Take it, trying for so many seconds."""
        timing = self._timing
        until = timing.monotonic() + wait
        is_told = False
        while True:
            try:
                self.take()
                return
            except RepositoryLockedError as e:
                left = until - timing.monotonic()
                if left <= 0:
                    raise
                if not is_told:
                    self._notify(f"{str(e).removesuffix(ADVICE)}; waiting {left:.0f} s at most")
                    is_told = True
            # Apart from others that wait for the same.
            timing.sleep(min(left, timing.poll * random.uniform(0.5, 1.5)))

    def take(self) -> None:
        """Take it, or raise RepositoryLockedError."""
        for _ in range(_TRIES):
            dead = {rival.of.name: rival.find_dead(as_rival=True) for rival in self._rivals()}
            self._lock.acquire()
            try:
                # Only now is it certain that none comes that does not see ours.
                is_alone = all(rival.clear(dead.get(rival.of.name)) for rival in self._rivals())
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
            f"{self._storage.url}: {self._lock.of.what} is wanted by several runs at once{ADVICE}"
        )

    def _rivals(self) -> list[RepositoryLock]:
        """The locks that exclude this one, as far as there are any now."""
        rivals = self._lock.of.rivals
        names = [rivals] if rivals else []
        if rivals.endswith("/"):
            with suppress(NotFoundError):
                names = [info.name for info in self._storage.list(rivals)]
        about = (self._storage, self._command, self._timing, self._notify)
        return [RepositoryLock(*about, Lockable(name, "the repository")) for name in names]


class _Heart(threading.Thread):
    """Renews a lock until it is stopped, then lets go of it.

    A thread of its own, as the storage may take its time and neither work nor end may wait for it.
    """

    def __init__(self, lock: RepositoryLock) -> None:
        super().__init__(name="repository-lock", daemon=True)
        self._lock = lock
        self._stopped = threading.Event()

    def run(self) -> None:
        while not self._stopped.wait(self._lock.timing.heartbeat):
            # What fails now may succeed the next time; `check` has the last word.
            with suppress(StorageError):
                self._lock.renew()
        with suppress(StorageError):
            self._lock.release()

    def stop(self) -> None:
        """Let go of the lock, or of the attempt after `release` seconds."""
        self._stopped.set()
        self.join(self._lock.timing.release)
