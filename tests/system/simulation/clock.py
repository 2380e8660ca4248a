"""The simulated clock, which bkctl uses in place of the system clock."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
BEGIN = 1_893_456_000_000 + 6 * DAY  # a Monday, long after the files that tests make


class Clock:
    """A simulated clock in Unix milliseconds, which also issues unique timestamps."""

    def __init__(self) -> None:
        self.ms = BEGIN
        self._last = 0

    def pass_by(self, ms: int) -> None:
        self.ms += ms

    def until_night(self) -> None:
        """Advance the clock to the next 02:00."""
        self.ms += (2 * HOUR - self.ms) % DAY or DAY

    def ts(self) -> int:
        """Advance the clock by a millisecond, and return the time as a TSO."""
        self.ms += 1
        return self.ms << 18

    def ago(self, ms: int) -> int:
        """Return the TSO of `ms` milliseconds ago."""
        return (self.ms - ms) << 18

    @contextmanager
    def shown(self, wrong_by: int = 0) -> Iterator[None]:
        """Make `time.time` return the simulated time plus `wrong_by` milliseconds in the block."""
        now = self.ms + wrong_by
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time, "time", lambda: now / 1000)
            patch.setattr(time, "time_ns", lambda: now * 1_000_000)
            yield

    def date_files(self, folder: Path) -> None:
        """Set the modification time of newly written files in `folder` to the simulated time."""
        now = self.ms / 1000
        for inner, _, names in os.walk(folder):
            for name in names:
                with suppress(FileNotFoundError):  # RocksDB removes files when it has time
                    path = os.path.join(inner, name)
                    if os.stat(path).st_mtime < BEGIN / 1000:
                        os.utime(path, (now, now))
