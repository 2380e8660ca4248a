"""Count a run's progress and estimate the remaining time, independently of any display."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from bkctl.codec.text.size import format_size
from bkctl.process.events import DoneRange, JobRange
from bkctl.ui.terminal.human import format_count, format_duration


class ActiveRange(Struct):
    """A key range that a worker is backing up, with the key-value pairs and
    bytes written so far.
    """

    backup_range: JobRange
    kvs: int = 0
    plain_bytes: int = 0


class ProgressCounters:
    """The numbers of key ranges, key-value pairs and bytes that a command has processed so far.

    The progress displays update these counters and show them. `clock` is a function like
    `time.monotonic`, which is used to compute the speed and the remaining time. `may_retry` means
    that the command may read failed ranges again.
    """

    def __init__(self, clock: Callable[[], float], *, may_retry: bool = False) -> None:
        self._clock, self.may_retry = clock, may_retry
        self.workers: dict[int, ActiveRange] = {}
        self.started(0, None)

    def started(self, total_ranges: int, approximate_keys: int | None) -> None:
        """Reset the progress counters and the elapsed time when a command starts its work.

        `total_ranges` is the number of key ranges to process. `approximate_keys` is the estimated
        number of keys in those ranges, or None if it is unknown.
        """
        self._started_at = self._clock()
        self._passed_keys = 0
        self._done_kvs = self._done_bytes = self._shown_kvs = self._shown_bytes = 0
        self.done = self.failed = 0
        self.total, self._approximate_keys = total_ranges, approximate_keys

    def range_started(self, worker: int, backup_range: JobRange) -> None:
        """Record that a worker has started to process a key range."""
        self.workers[worker] = ActiveRange(backup_range)

    def advanced(self, worker: int, kvs: int, plain_bytes: int) -> None:
        """Record how many key-value pairs and bytes a worker has written for
        its current key range.
        """
        if (work := self.workers.get(worker)) is not None:
            work.kvs, work.plain_bytes = kvs, plain_bytes

    def range_done(self, worker: int, done: DoneRange) -> None:
        """Record that a worker has finished a key range, and add its output to the totals."""
        self.done += done.count
        self._done_kvs += done.kvs
        self._done_bytes += done.plain_bytes
        self._end_range(worker, done.backup_range)

    def range_failed(self, worker: int, backup_range: JobRange) -> None:
        """Record that processing a key range failed, and discard what was counted for it."""
        self.failed += 1
        self._end_range(worker, backup_range)

    def _end_range(self, worker: int, backup_range: JobRange) -> None:
        self._passed_keys += backup_range.region.approximate_keys or 0
        # A worker starts its next range while it still uploads the files of this one.
        work = self.workers.get(worker)
        if work is not None and work.backup_range == backup_range:
            del self.workers[worker]

    @property
    def kvs(self) -> int:
        """The number of key-value pairs written so far, including those of
        unfinished key ranges.
        """
        return self._done_kvs + sum(work.kvs for work in self._active_ranges())

    @property
    def plain_bytes(self) -> int:
        """The uncompressed size of the keys and values written so far,
        including unfinished ranges.
        """
        return self._done_bytes + sum(work.plain_bytes for work in self._active_ranges())

    @property
    def elapsed(self) -> float:
        """The number of seconds since the command started to process key ranges."""
        return max(0.0, self._clock() - self._started_at)

    @property
    def bytes_per_second(self) -> float:
        """The average throughput since the run started, in uncompressed bytes per second."""
        return self.plain_bytes / self.elapsed if self.elapsed > 0 else 0.0

    @property
    def seconds_left(self) -> float | None:
        """The estimated seconds until all key ranges are processed, or None if that is unknown.

        The estimate uses the average speed so far. Progress is measured in keys if the Regions'
        approximate key counts are known, and otherwise in key ranges.
        """
        finished = self.done + self.failed
        if finished >= self.total:
            return 0.0
        fraction = finished / self.total
        if self._approximate_keys:
            # Count a finished range by its estimate rather than its output, because an incremental
            # backup writes few of the keys that it scans.
            passed = self._passed_keys + sum(_keys_passed(work) for work in self._active_ranges())
            fraction = min(1.0, passed / self._approximate_keys)
        return self.elapsed * (1 - fraction) / fraction if fraction > 0 else None

    def shown(self, *, finished: bool = False) -> tuple[int, int]:
        """Return the (key-value pairs, bytes) to display, which never decrease until `finished`.

        The counts themselves dip while a scanned range is uploaded, or a failed one is read again.
        """
        self._shown_kvs = max(self.kvs, self._shown_kvs)
        self._shown_bytes = max(self.plain_bytes, self._shown_bytes)
        return (self.kvs, self.plain_bytes) if finished else (self._shown_kvs, self._shown_bytes)

    def format_failed(self) -> str:
        """Format the count of failed ranges: `3 failed`, or `3 unfinished` before a retry."""
        state = "unfinished" if self.failed and self.may_retry else "failed"
        return f"{format_count(self.failed)} {state}"

    def format_summary(self, *, finished: bool = False) -> str:
        """Format the counts of ranges, keys and bytes, and the throughput, as one progress line.

        The line ends with the estimated remaining time, or with the elapsed time if `finished` is
        true.
        """
        kvs, plain_bytes = self.shown(finished=finished)
        parts = [
            f"{format_count(self.done)}/{format_count(self.total, 'range')}",
            # A comparison by hash counts bytes but no keys.
            *([format_count(kvs, "key")] if kvs or not plain_bytes else []),
            format_size(plain_bytes),
            f"{format_size(self.bytes_per_second)}/s",
            self.format_failed(),
        ]
        left = self.seconds_left
        if finished:
            parts.append(f"took {format_duration(self.elapsed)}")
        elif left is not None:
            parts.append(f"{format_duration(left)} left")
        return ", ".join(parts)

    def _active_ranges(self) -> list[ActiveRange]:
        # Copy the list, because a display may read it from another thread.
        return list(self.workers.values())


def _keys_passed(work: ActiveRange) -> int:
    return min(work.kvs, work.backup_range.region.approximate_keys or 0)
