"""Implement one lock as a storage object with its holder and a heartbeat every 20 seconds.

The lock is acquired with `create` and then changed only by compare-and-swap (`exchange`), so only
one of several runs succeeds. It is taken over if its holder has certainly exited (same host, no
such process), or if the heartbeat counter is seen not to change for two minutes. Clocks of
different hosts only decide whether that wait is worthwhile.

A holder whose heartbeats fail may lose the lock. It detects this by calling `check` before every
irreversible step.

A full disk must not keep `prune` from its lock. The object then consists of zeros, which need no
space, and its random length stands for the holder and the heartbeat.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import RepositoryLockedError, StorageError
from bkctl.process import idle
from bkctl.repository.backupmeta.names import LOCKS_FOLDER, REPOSITORY_LOCK_NAME
from bkctl.repository.locking.owner import Holder, Life, format_time, parse_holder, this_process
from bkctl.storage.base import (
    AlreadyExistsError,
    ChangedError,
    NoSpaceError,
    NotFoundError,
    Storage,
)
from bkctl.verdict.notice import Notify, routine

ADVICE = "try again when that run has ended"
_MAX_LOCK_BYTES = 64 << 10
_TRIES = 10


class LockLostError(StorageError):
    """Another run took over the lock because this run's heartbeats did not reach the storage."""


class Timing(Struct, frozen=True):
    """The time intervals of a repository lock, in seconds, and the clocks that measure them.

    - `heartbeat`: how often the holder renews the lock.
    - `dead_after`: how long after the last renewal the holder counts as dead.
    - `poll`: how often a waiting process reads the lock.
    - `release`: how long releasing the lock may take.
    - `again`: roughly how long a process waits after backing off from a conflicting lock.
    """

    heartbeat: float = 20.0
    dead_after: float = 120.0
    poll: float = 5.0
    release: float = 30.0
    again: float = 0.5
    monotonic: Callable[[], float] = time.monotonic
    wall: Callable[[], float] = time.time
    sleep: Callable[[float], None] = idle.pause


class Lockable(Struct, frozen=True):
    """The scope of a repository lock, which determines the locks that conflict with it.

    `name` is the name of the lock file, and `what` describes the protected resource in messages.
    `rivals` is the name of a conflicting lock file, or of a directory of them (ending in `/`).
    """

    name: str
    what: str
    rivals: str = ""


WHOLE_REPOSITORY = Lockable(REPOSITORY_LOCK_NAME, "the repository", f"{LOCKS_FOLDER}/")


class RepositoryLock:
    """A lock file that keeps bkctl processes from making conflicting changes to a repository.

    `renew` and `check` are thread-safe.
    """

    def __init__(
        self,
        storage: Storage,
        command: str,
        timing: Timing,
        notify: Notify,
        of: Lockable | None = None,
    ) -> None:
        self.timing, self.of = timing, of or WHOLE_REPOSITORY
        self._storage, self._command, self._notify = storage, command, notify
        self._threads = threading.Lock()
        self._holder = Holder()
        self._content = b""
        self._renewed = 0.0
        self._lost: LockLostError | None = None

    @property
    def token(self) -> str:
        """The random value that identifies this run in the lock."""
        return self._holder.token

    def acquire(self) -> None:
        """Acquire the repository lock, taking it over from a dead holder if necessary.

        A lock that looks stale is first watched for heartbeats for up to `Timing.dead_after`
        seconds. Raise RepositoryLockedError if a running process holds the lock.
        """
        holder = this_process(self._command, self.timing.wall())
        for _ in range(_TRIES):
            self._set_holder(holder)
            with suppress(AlreadyExistsError):
                self._store(partial(self._storage.create, self.of.name), self._content)
                return
            seen = self.find_dead()
            if seen is not None and self._take_over(seen, holder):
                return
        raise self._locked(parse_holder(self._read() or b""))

    def _store(self, write: Callable[[bytes], None], content: bytes) -> None:
        """Write `content` to the lock file by calling `write`.

        If the disk is full, write a random number of zero bytes instead. They need no space, and
        their number identifies this version of the lock.
        """
        try:
            write(content)
        except NoSpaceError:
            write(content := bytes(random.randrange(1, _MAX_LOCK_BYTES)))
        self._content = content

    def _replace(self, old: bytes, new: bytes | None) -> None:
        if new is None:
            self._storage.exchange(self.of.name, old, None)
            self._content = b""
        else:
            self._store(partial(self._storage.exchange, self.of.name, old), new)

    def _set_holder(self, holder: Holder) -> None:
        self._holder, self._content = holder, holder.encode()
        self._renewed = self.timing.monotonic()

    def _take_over(self, seen: bytes, holder: Holder) -> bool:
        """Take over the lock from a dead process; return False if another process was faster.

        `seen` is the contents of the stale lock file, and `holder` identifies this process.
        """
        self._set_holder(holder)
        try:
            self._replace(seen, self._content)
        except ChangedError:
            return False
        dead = parse_holder(seen)
        self._notify(
            f"{self._storage.url}: took over the lock of {dead.describe()}, which is no longer "
            "running and left its repository lock behind. Find out why that run died"
        )
        return True

    def find_dead(self, *, as_rival: bool = False) -> bytes | None:
        """Return the contents of the lock file if the process that holds the lock has died.

        Return None if there is no lock, and raise RepositoryLockedError if the process is alive.
        Finding out can take up to `Timing.dead_after` seconds.

        Set `as_rival` if the caller wants a different lock that conflicts with this one. A lock
        that another process is already removing then counts as absent.
        """
        seen = self._read()
        if seen is None or (as_rival and parse_holder(seen).is_clearing):
            return None
        return seen if self._is_dead(parse_holder(seen), seen) else None

    def clear(self, dead: bytes | None) -> bool:
        """Remove a lock whose holder has died; return False if the lock has a new holder.

        `dead` is the contents of the stale lock file, as returned by `find_dead`. The lock is taken
        over and then released, because not every storage service can compare and delete atomically.
        """
        seen = self._read()
        if seen is None or parse_holder(seen).is_clearing:
            return True
        holder = replace(this_process(self._command, self.timing.wall()), is_clearing=True)
        if seen != dead or not self._take_over(seen, holder):
            return False
        self.release()
        return True

    def _read(self) -> bytes | None:
        try:
            return self._storage.read(self.of.name, _MAX_LOCK_BYTES)
        except NotFoundError:
            return None

    def _is_dead(self, holder: Holder, seen: bytes) -> bool:
        """Determine whether the process that holds the lock has died, and return True if so.

        Return False if the lock disappears in the meantime. Raise RepositoryLockedError if the
        process is alive.
        """
        life = holder.life()
        if life is Life.ALIVE:
            raise self._locked(holder)
        if life is Life.GONE:
            return True
        info = self._storage.stat(self.of.name)
        if info is None:
            return False
        # This compares the storage's clock with the local one; skew only causes a wait or a retry.
        if abs(self.timing.wall() - info.modified) < self.timing.dead_after:
            raise self._locked(holder)
        return self._heartbeat_has_stopped(holder, seen)

    def _heartbeat_has_stopped(self, holder: Holder, seen: bytes) -> bool:
        timing = self.timing
        self._notify(
            routine(
                f"{self._storage.url}: the lock of {holder.describe()} looks stale; watching it "
                f"for {timing.dead_after:.0f} s before taking it over"
            )
        )
        until = timing.monotonic() + timing.dead_after
        while timing.monotonic() < until:
            timing.sleep(timing.poll)
            now = self._read()
            if now is None:
                return False
            if now != seen:
                raise self._locked(parse_holder(now))
        return True

    def _locked(self, holder: Holder) -> RepositoryLockedError:
        error = RepositoryLockedError(
            f"{self._storage.url}: {self.of.what} is in use by {holder.describe()}", remedy=ADVICE
        )
        error.lock = self.of.name
        return error

    def renew(self) -> None:
        """Renew the repository lock by writing a heartbeat. Raise LockLostError if it was lost."""
        with self._threads:
            if self._lost is not None:
                raise self._lost
            now = self.timing.monotonic()
            following = replace(
                self._holder,
                heartbeat=self._holder.heartbeat + 1,
                heartbeat_at=format_time(self.timing.wall()),
            )
            try:
                self._exchange(following.encode())
            except LockLostError as e:
                self._lost = e
                raise
            self._holder, self._renewed = following, now

    def check(self) -> None:
        """Confirm that this run still holds the lock, or raise LockLostError.

        Call this immediately before an irreversible step.
        """
        if self._storage.discards:
            return
        if self.timing.monotonic() - self._renewed >= self.timing.heartbeat:
            self.renew()
            return
        # Only read the lock: storage services limit the writes per second to one object.
        with self._threads:
            seen = self._read()
            if self._lost is None and not self._is_ours(seen):
                self._lost = self._lock_lost(seen)
            if self._lost is not None:
                raise self._lost

    def release(self) -> None:
        """Release the lock if this run still holds it. Raise StorageError on failure.

        A concurrent renewal is harmless, because it cannot replace a lock that was removed.
        """
        with suppress(LockLostError):
            if self._content:
                self._exchange(None)

    def _exchange(self, new: bytes | None) -> None:
        try:
            self._replace(self._content, new)
        except ChangedError:
            # This run may have changed it, in a request whose response was lost.
            seen = self._read()
            if seen is None or not self._is_ours(seen):
                raise self._lock_lost(seen) from None
            try:
                self._replace(seen, new)
            except ChangedError:
                if not self._is_ours(seen := self._read()):
                    raise self._lock_lost(seen) from None
                raise StorageError(
                    f"{self._storage.url}: cannot update the repository lock {self.of.name}: the "
                    "storage reports a conflict although the lock is unchanged; check that the "
                    "service and its proxies support conditional writes"
                ) from None

    def _is_ours(self, seen: bytes | None) -> bool:
        if not seen:
            return False
        return seen == self._content or parse_holder(seen).token == self._holder.token

    def _lock_lost(self, seen: bytes | None) -> LockLostError:
        was_removed_or_taken = (
            "was removed" if seen is None else f"was taken over by {parse_holder(seen).describe()}"
        )
        return LockLostError(
            f"{self._storage.url}: this run's repository lock {was_removed_or_taken}, so it "
            "stopped changing the repository; run the command again"
        )
