"""Retry failed storage calls, with one policy for all network storages.

A TransientError is retried with exponential backoff and jitter until a deadline; every other error
is raised immediately. The deadline counts only time without progress, so a call that gets further
on each attempt, such as a large upload, may take as long as it needs. Once a call has given up,
no other call is retried until one succeeds.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from pathlib import Path

from msgspec import Struct

from bkctl.errors import OutageError, StorageError
from bkctl.process import heartbeat, progress
from bkctl.storage.base import (
    AlreadyExistsError,
    ChangedError,
    DeniedError,
    NotFoundError,
    ObjectInfo,
    Storage,
    TransientError,
    map_concurrently,
)
from bkctl.storage.wrapping import WrappedStorage


class RetryPolicy(Struct, frozen=True):
    """The settings for how long and how often a failed storage call is retried, in seconds.

      deadline        how long one call may go without progress
      start_deadline  a shorter deadline that applies until the storage has responded once, even
                      with "busy", so that a wrong URL is reported quickly
      first_delay     the delay before the first retry, which doubles for each later retry
      max_delay       the upper limit of that doubling

    Each delay is randomly shortened by up to half. A "busy" response may specify how long to wait.
    """

    deadline: float = 300.0
    start_deadline: float = 30.0
    first_delay: float = 0.5
    max_delay: float = 16.0

    def delay(self, failures: int, chance: float) -> float:
        """Return the seconds to wait before a retry, after `failures` consecutive failures.

        `chance` is a random number from 0 to 1, which shortens the delay by up to half.
        """
        # Limit the exponent so that the power cannot overflow.
        full = min(self.max_delay, self.first_delay * 2.0 ** min(failures - 1, 32))
        return full * (1 - chance / 2)


def _ignore(operation: str, error: StorageError) -> None:
    del operation, error


class RetryStorage(WrappedStorage):
    """A storage wrapper that retries each call according to a RetryPolicy.

    `on_retry` is called with the operation and the error before each retry. When a call gives up,
    it raises an OutageError with the last error, the number of attempts and the time spent.
    """

    def __init__(
        self,
        inner: Storage,
        policy: RetryPolicy | None = None,
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
        chance: Callable[[], float] = random.random,
        on_retry: Callable[[str, StorageError], None] = _ignore,
    ) -> None:
        super().__init__(inner)
        self.policy = policy or RetryPolicy()
        self.clock, self.sleep, self.chance, self.on_retry = clock, sleep, chance, on_retry
        self.has_answered = self.is_down = False

    def succeeded(self) -> None:
        """Record that the storage works."""
        self.has_answered, self.is_down = True, False
        progress.made()

    def call[T](
        self, operation: str, attempt: Callable[[], T], *, sent: int = 0, calls: int = 1
    ) -> T:
        """Run the storage operation `attempt`, and retry it after each TransientError.

        Raises StorageError when the retry policy's deadline leaves no time for another attempt.
        """
        tries = _Tries(self, operation)
        while True:
            try:
                with heartbeat.waiting():
                    result = attempt()
            except TransientError as e:
                tries.failed(e)
            except (AlreadyExistsError, ChangedError, NotFoundError):
                self.succeeded()
                raise
            else:
                self.succeeded()
                return result

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        """Yield the objects under `prefix`, resuming after the last one if the listing fails."""
        tries = _Tries(self, "list")
        while True:
            try:
                for info in self._inner.list(prefix, after):
                    yield info
                    after = info.name
                    tries.progressed()
            except TransientError as e:
                tries.failed(e)
            else:
                self.succeeded()
                return

    def write(self, name: str, data: bytes) -> None:
        """Write an object. A retry that may not replace an earlier attempt's result succeeds."""
        self._write_once("write", partial(self._inner.write, name, data), DeniedError, name, data)

    def create(self, name: str, data: bytes) -> None:
        """Create an object, retrying transient errors; raise AlreadyExistsError if it exists.

        An attempt may succeed although its response is lost. A retry therefore reports success if
        the object already contains `data`. Two writers that race to create the same object must
        pass different `data`, or both could be told that they won.
        """
        write = partial(self._inner.create, name, data)
        self._write_once("create", write, AlreadyExistsError, name, data)

    def create_retained(self, name: str, data: bytes) -> None:
        """Create an object that is protected from deletion, retrying transient errors.

        If a retry finds that an earlier attempt already wrote the same content, the call succeeds.
        """
        write = partial(self._inner.create_retained, name, data)
        self._write_once("create", write, AlreadyExistsError, name, data)

    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        """Replace an object's content `old` with `new`, or delete the object if `new` is None.

        Transient errors are retried. An attempt may succeed although its response is lost, so a
        retry reports success if it finds that the change has already been made.
        """
        write = partial(self._inner.exchange, name, old, new)
        self._write_once("exchange", write, ChangedError, name, new)

    def _write_once(
        self,
        operation: str,
        write: Callable[[], None],
        conflict: type[StorageError],
        name: str,
        new: bytes | None,
    ) -> None:
        """Retry a conditional write, ignoring a `conflict` that an earlier attempt caused."""
        is_ambiguous = False

        def attempt() -> None:
            nonlocal is_ambiguous
            try:
                write()
            except (conflict, DeniedError):
                if not is_ambiguous or not self._is_applied(name, new):
                    raise
            except TransientError:
                is_ambiguous = True
                raise

        self.call(operation, attempt)

    def _is_applied(self, name: str, new: bytes | None) -> bool:
        if new is None:
            return self._inner.stat(name) is None
        try:
            return self._inner.read(name, len(new)) == new
        except TransientError:
            raise
        except StorageError:
            # The object is longer than `new`, or has been deleted.
            return False

    def delete_all(self, names: Iterable[str]) -> None:
        """Delete objects in batches, then delete one by one any that a batch failed to delete."""
        batch_size = self._inner.deletes_at_once
        if not batch_size:
            super().delete_all(names)
            return
        waiting = iter(names)
        batches = iter(lambda: tuple(islice(waiting, batch_size)), ())
        left = map_concurrently(
            lambda batch: self.call("delete", lambda: self._inner.delete_together(batch)), batches
        )
        super().delete_all(chain.from_iterable(left))

    def save_files(self, folder: str, files: Mapping[str, Path]) -> None:
        """Save several files concurrently, retrying each one separately."""

        def save(name: str) -> None:
            file = {name: files[name]}
            self.call("save_file", lambda: self._inner.save_files(folder, file))

        map_concurrently(save, files)


class _Tries:
    """The retry state of one call, which waits between attempts and gives up at the deadline."""

    def __init__(self, storage: RetryStorage, operation: str) -> None:
        self._storage, self._operation = storage, operation
        self._failures = self._tries = 0
        self._since = self._began = storage.clock()

    def progressed(self) -> None:
        """Reset the storage call's failure count and deadline, because it has made progress."""
        self._storage.succeeded()
        self._failures = 0
        self._since = self._began = self._storage.clock()

    def failed(self, error: TransientError) -> None:
        """Handle a failed attempt of a storage call by sleeping until the next attempt is due.

        Raises StorageError instead if the next attempt would miss the retry deadline.
        """
        storage, policy = self._storage, self._storage.policy
        now = storage.clock()
        took = now - self._began
        self._tries += 1
        if error.progressed:
            self.progressed()
            took = 0.0
        if error.is_answer:
            storage.has_answered = True
        self._failures += 1
        delay = max(policy.delay(self._failures, storage.chance()), error.pause)
        deadline = policy.deadline if storage.has_answered else policy.start_deadline
        # The next try is expected to take as long as this one did: it must end in time too.
        if storage.is_down or now - self._since + delay + took > deadline:
            storage.is_down = True
            tries = "1 try" if self._tries == 1 else f"{self._tries} tries"
            raise OutageError(
                f"{error} (gave up after {tries}, {now - self._since:.0f} s without success)"
            ) from error
        storage.on_retry(self._operation, error)
        with heartbeat.waiting():
            storage.sleep(delay)
        self._began = storage.clock()
