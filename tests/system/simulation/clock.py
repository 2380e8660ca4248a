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
    """Milliseconds since 1970, and timestamps of which no two are alike."""

    def __init__(self) -> None:
        self.ms = BEGIN
        self._last = 0

    def pass_by(self, ms: int) -> None:
        self.ms += ms

    def until_night(self) -> None:
        """Let it be two o'clock."""
        self.ms += (2 * HOUR - self.ms) % DAY or DAY

    def ts(self) -> int:
        """The next timestamp; that takes a millisecond."""
        self.ms += 1
        return self.ms << 18

    def ago(self, ms: int) -> int:
        """The timestamp of a moment that is over."""
        return (self.ms - ms) << 18

    @contextmanager
    def shown(self, wrong_by: int = 0) -> Iterator[None]:
        """Within the block it is what this process is told of the time."""
        now = self.ms + wrong_by
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time, "time", lambda: now / 1000)
            patch.setattr(time, "time_ns", lambda: now * 1_000_000)
            yield

    def date_files(self, folder: Path) -> None:
        """Let files that were written meanwhile be of now."""
        now = self.ms / 1000
        for inner, _, names in os.walk(folder):
            for name in names:
                with suppress(FileNotFoundError):  # RocksDB removes files when it has time
                    path = os.path.join(inner, name)
                    if os.stat(path).st_mtime < BEGIN / 1000:
                        os.utime(path, (now, now))
