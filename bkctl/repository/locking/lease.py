"""One lock: an object that says who holds it, with a counter that is moved on every 20 seconds.

Taking it is a `create`, and everything after that an `exchange` of the content last seen, so of any
number of runs one succeeds. A lock is taken over when its holder is gone for certain (same host, no
such process) or when its counter stood still for two minutes of watching. Clocks of hosts are not
compared for that: times only decide whether watching is worth the wait.

A holder whose heartbeats do not get through may lose the lock. It finds out by `check`, which it
calls before every step that cannot be taken back.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import RepositoryLockedError, StorageError
from bkctl.repository.backupmeta.names import LOCKS_FOLDER, REPOSITORY_LOCK_NAME
from bkctl.repository.locking.owner import Holder, Life, format_time, parse_holder, this_process
from bkctl.storage.base import AlreadyExistsError, ChangedError, NotFoundError, Storage

ADVICE = "; try again when that run has ended"
_MAX_LOCK_BYTES = 64 << 10
_TRIES = 10


class LockLostError(StorageError):
    """Another run has taken the lock over, as this one's heartbeats did not get through."""


class Timing(Struct, frozen=True):
    """Seconds, and the clocks that count them.

    A heartbeat every `heartbeat`; a holder is dead after `dead_after` without one, looked for every
    `poll`; letting go of the lock may take `release`, then it is left to be taken over. Who stepped
    back before another one tries again after about `again`.
    """

    heartbeat: float = 20.0
    dead_after: float = 120.0
    poll: float = 5.0
    release: float = 30.0
    again: float = 0.5
    monotonic: Callable[[], float] = time.monotonic
    wall: Callable[[], float] = time.time
    sleep: Callable[[float], None] = time.sleep


class Lockable(Struct, frozen=True):
    """What is locked: the lock's name in the storage, and what messages call it.

    `rivals` are the locks that exclude this one, as well as its like: an object, or those of a
    folder (with a `/`).
    """

    name: str
    what: str
    rivals: str = ""


WHOLE_REPOSITORY = Lockable(REPOSITORY_LOCK_NAME, "the repository", f"{LOCKS_FOLDER}/")


class RepositoryLock:
    """One run's hold on a repository; `renew` and `check` may be called from any thread."""

    def __init__(
        self,
        storage: Storage,
        command: str,
        timing: Timing,
        notify: Callable[[str], None],
        of: Lockable | None = None,
    ) -> None:
        self.timing, self.of = timing, of or WHOLE_REPOSITORY
        self._storage, self._command, self._notify = storage, command, notify
        self._threads = threading.Lock()
        self._holder = Holder()
        self._content = b""
        self._renewed = 0.0
        self._lost: LockLostError | None = None

    def acquire(self) -> None:
        """Take the lock, over from a dead holder if need be.

        May watch a lock that looks left behind for `dead_after`. Raises RepositoryLockedError.
        """
        holder = this_process(self._command, self.timing.wall())
        for _ in range(_TRIES):
            self._begin(holder)
            with suppress(AlreadyExistsError):
                self._storage.create(self.of.name, self._content)
                return
            seen = self.find_dead()
            if seen is not None and self._take_over(seen, holder):
                return
        raise self._locked(parse_holder(self._read() or b""))

    def _begin(self, holder: Holder) -> None:
        self._holder, self._content = holder, holder.encode()
        self._renewed = self.timing.monotonic()

    def _take_over(self, seen: bytes, holder: Holder) -> bool:
        """Be the holder in place of a dead one; False if another run was faster."""
        self._begin(holder)
        try:
            self._storage.exchange(self.of.name, seen, self._content)
        except ChangedError:
            return False
        dead = parse_holder(seen)
        self._notify(f"{self._storage.url}: took over the lock of {dead.describe()}, which is dead")
        return True

    def find_dead(self, *, as_rival: bool = False) -> bytes | None:
        """What a dead holder has left there; None if there is no lock.

        Nor is there one `as_rival` that is only being cleared away. May watch it as `acquire` does.
        Raises RepositoryLockedError where the holder is alive.
        """
        seen = self._read()
        if seen is None or (as_rival and parse_holder(seen).is_clearing):
            return None
        return seen if self._is_dead(parse_holder(seen), seen) else None

    def clear(self, dead: bytes | None) -> bool:
        """Remove what `find_dead` found of a rival; False if one has come since.

        It is taken over for that, and then let go: not every service can compare and delete in one.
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
        """Whether the holder is dead; False if the lock is gone. Raises if someone is alive."""
        life = holder.life()
        if life is Life.ALIVE:
            raise self._locked(holder)
        if life is Life.GONE:
            return True
        info = self._storage.stat(self.of.name)
        if info is None:
            return False
        # The storage's clock against ours: a difference costs a needless wait, or a later try.
        if abs(self.timing.wall() - info.modified) < self.timing.dead_after:
            raise self._locked(holder)
        return self._stands_still(holder, seen)

    def _stands_still(self, holder: Holder, seen: bytes) -> bool:
        timing = self.timing
        self._notify(
            f"{self._storage.url}: the lock of {holder.describe()} looks left behind; watching it "
            f"for {timing.dead_after:.0f} s before it is taken over"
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
        return RepositoryLockedError(
            f"{self._storage.url}: {self.of.what} is in use by {holder.describe()}{ADVICE}"
        )

    def renew(self) -> None:
        """Give a sign of life. Raises LockLostError, once and for all, if the lock is another's."""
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
        """Make sure that the lock is still ours, and will be for a while; errors as for `renew`.

        To be called right before what cannot be taken back.
        """
        if self._storage.discards:
            return
        if self.timing.monotonic() - self._renewed >= self.timing.heartbeat:
            self.renew()
            return
        # Services allow few changes of one object a second, and reads without end.
        with self._threads:
            seen = self._read()
            if self._lost is None and not self._is_ours(seen):
                self._lost = self._lock_lost(seen)
            if self._lost is not None:
                raise self._lost

    def release(self) -> None:
        """Let go of the lock; if it is not ours, nothing happens. Raises StorageError."""
        with self._threads, suppress(LockLostError):
            if self._lost is None:
                self._exchange(None)

    def _exchange(self, new: bytes | None) -> None:
        try:
            self._storage.exchange(self.of.name, self._content, new)
        except ChangedError:
            # Perhaps by ourselves, in a call that failed without an answer.
            seen = self._read()
            if seen is None or not self._is_ours(seen):
                raise self._lock_lost(seen) from None
            try:
                self._storage.exchange(self.of.name, seen, new)
            except ChangedError:
                raise self._lock_lost(self._read()) from None
        self._content = new or b""

    def _is_ours(self, seen: bytes | None) -> bool:
        return seen is not None and parse_holder(seen).token == self._holder.token

    def _lock_lost(self, seen: bytes | None) -> LockLostError:
        what = "is gone" if seen is None else f"was taken over by {parse_holder(seen).describe()}"
        return LockLostError(
            f"{self._storage.url}: this run's lock {what}; nothing more is changed there, "
            "run the command again"
        )
