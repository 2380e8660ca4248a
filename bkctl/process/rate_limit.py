"""Limit a transfer rate with a token bucket that all processes of a run share.

The bucket's state is a small file:

    8 bytes   little-endian double: the monotonic time at which all granted bytes are paid for

A process locks the file, advances that time by bytes / rate, unlocks the file, and sleeps until
that time. No lock is held during the sleep, and the kernel releases the lock of a killed process,
so a crash cannot block the other processes.
"""

from __future__ import annotations

import fcntl
import os
import struct
import threading
import time
from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from bkctl.errors import StorageError, UsageError
from bkctl.process import heartbeat
from bkctl.process.files.closing import close_descriptor
from bkctl.process.shortage import os_error_reason

BURST_SECONDS = 0.25
_GRANT_SECONDS = 0.1
_MAX_AHEAD_SECONDS = 60.0
_STATE = struct.Struct("<d")
_OPEN_STATE = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC


class RateLimit(Struct, frozen=True):
    """The settings of a limit on bytes per second, shared by a command's processes.

    `state` is the path of the local file through which the processes coordinate. The first process
    creates that file. The settings can be pickled and sent to worker processes.
    """

    bytes_per_second: int
    state: Path

    def __post_init__(self) -> None:
        if self.bytes_per_second <= 0:
            raise UsageError(
                "the rate limit must be at least 1 byte per second; omit it for no limit"
            )


class TokenBucket:
    """A rate limiter for bytes, implemented as a token bucket that processes can share.

    Unused capacity accumulates for at most BURST_SECONDS. The limiter is thread-safe. All processes
    that share it must use the same clock.
    """

    def __init__(
        self,
        limit: RateLimit,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._limit, self._clock, self._sleep = limit, clock, sleep
        self._grant = max(1, int(limit.bytes_per_second * _GRANT_SECONDS))
        # A file lock does not exclude other threads of the same process.
        self._threads = threading.Lock()
        try:
            self._fd = os.open(limit.state, _OPEN_STATE, 0o600)
        except OSError as e:
            raise self._failure(e) from e

    def take(self, nbytes: int, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        """Block until the rate limit allows `nbytes` more bytes, or `is_cancelled` is true.

        Raises StorageError if the file through which processes share the limit cannot be used.
        """
        while nbytes > 0 and not is_cancelled():
            # In small steps, so that a large request does not make the others wait for all of it.
            step = min(nbytes, self._grant)
            wait = self._reserve(step)
            if wait > 0:
                heartbeat.beat()
                self._sleep(wait)
            nbytes -= step

    def _reserve(self, nbytes: int) -> float:
        with self._threads:
            try:
                fcntl.flock(self._fd, fcntl.LOCK_EX)
                try:
                    now = self._clock()
                    paid = self._paid(now)
                    due = paid + nbytes / self._limit.bytes_per_second
                    os.pwrite(self._fd, _STATE.pack(due), 0)
                finally:
                    fcntl.flock(self._fd, fcntl.LOCK_UN)
            except OSError as e:
                raise self._failure(e) from e
        return due - now

    def _paid(self, now: float) -> float:
        state = os.pread(self._fd, _STATE.size, 0)
        if len(state) < _STATE.size:
            return now
        # A time far in the future dates from before a reboot, which resets the monotonic clock.
        paid = float(_STATE.unpack(state)[0])
        return now if paid > now + _MAX_AHEAD_SECONDS else max(paid, now - BURST_SECONDS)

    def _failure(self, error: OSError) -> StorageError:
        return StorageError(
            f"{self._limit.state}: cannot use the rate limit's state file "
            f"({os_error_reason(error)}); "
            "check the temporary directory"
        )

    def close(self) -> None:
        """Close the file through which processes share the rate limit. Closing twice is allowed."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            close_descriptor(fd)
