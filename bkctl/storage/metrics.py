"""Count a storage's calls, failures, retries, bytes and seconds by operation."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from bkctl.errors import StorageError
from bkctl.process.events import OperationCounts
from bkctl.storage.base import NotFoundError, ObjectInfo, Storage
from bkctl.storage.wrapping import WrappedStorage


class Metrics:
    """Thread-safe usage statistics of a storage, kept for each kind of operation.

    They count calls, failures, retries, bytes and seconds. A snapshot can be pickled and added to
    the statistics of another process.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: dict[str, OperationCounts] = {}

    def add(self, counts: Iterable[OperationCounts]) -> None:
        """Add storage operation counts, such as those of a worker process, to these counters."""
        with self._lock:
            for more in counts:
                known = self._counts.get(more.operation, OperationCounts(more.operation))
                self._counts[more.operation] = known.plus(more)

    def snapshot(self) -> tuple[OperationCounts, ...]:
        """Return the storage usage statistics so far, one entry per operation, sorted by name."""
        with self._lock:
            return tuple(self._counts[operation] for operation in sorted(self._counts))

    def take(self) -> tuple[OperationCounts, ...]:
        """Return the storage usage statistics so far, and reset the counters to zero."""
        with self._lock:
            counts, self._counts = self._counts, {}
        return tuple(counts[operation] for operation in sorted(counts))

    def count_download(self, size: int) -> None:
        """Count the bytes that a reader has downloaded."""
        self.add([OperationCounts("read_at", 0, 0, 0, 0, size)])

    def count_retry(self, operation: str, error: StorageError) -> None:
        """Count one retry. The signature matches RetryStorage's `on_retry` callback."""
        del error
        self.add([OperationCounts(operation, retries=1)])


class MetricsStorage(WrappedStorage):
    """A storage wrapper that records the number, duration and size of calls to another storage."""

    def __init__(
        self, inner: Storage, metrics: Metrics, clock: Callable[[], float] = time.monotonic
    ) -> None:
        super().__init__(inner)
        self._metrics, self._clock = metrics, clock
        self._reports_downloads = inner.report_downloads(metrics.count_download)

    def call[T](
        self, operation: str, attempt: Callable[[], T], *, sent: int = 0, calls: int = 1
    ) -> T:
        """Run the storage call `attempt`, and record its duration and outcome under `operation`.

        If it returns bytes, their length is counted as bytes received.
        """
        with self._counted(operation, sent, calls) as received:
            result = attempt()
            if isinstance(result, bytes) and not (
                operation == "read_at" and self._reports_downloads
            ):
                received.append(len(result))
        return result

    @contextmanager
    def _counted(self, operation: str, sent: int, calls: int) -> Iterator[list[int]]:
        """Time a `with` block, and record it in the metrics as `calls` storage calls.

        Yields a list to which the block appends the number of bytes that it received.
        """
        received: list[int] = []
        failures = 0
        started_at = self._clock()
        try:
            yield received
        except NotFoundError:
            raise
        except GeneratorExit:
            # The caller stopped reading a listing early, which is not a failure.
            raise
        except BaseException:
            failures, sent = 1, 0
            raise
        finally:
            seconds = self._clock() - started_at
            counts = OperationCounts(operation, calls, failures, 0, sent, sum(received), seconds)
            self._metrics.add([counts])

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        """Yield the objects under `prefix`, and record how long the entire listing takes."""
        with self._counted("list", 0, 1):
            yield from self._inner.list(prefix, after)

    def delete_all(self, names: Iterable[str]) -> None:
        """Delete the named objects, and record the deletion as a single call in the statistics."""
        self.call("delete", lambda: self._inner.delete_all(names))
