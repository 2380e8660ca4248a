"""Show file transfer progress on stderr, as one updating line or as periodic lines."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from typing import TextIO

from msgspec.structs import asdict

from bkctl.codec.text.size import format_size
from bkctl.errors import UsageError
from bkctl.maintain.fetch.progress import FetchProgress
from bkctl.ui.progress.lines import QuietStream
from bkctl.ui.progress.periodic import PERIOD_SECONDS
from bkctl.ui.terminal import log, quiet
from bkctl.ui.terminal.human import format_count, format_duration

_LIVE_SECONDS = 0.2
_REWRITE = "\r\x1b[K"


class TransferLine:
    """A one-line display of a file transfer's progress: files, bytes, speed and remaining time.

    `mode` is the value of --progress, and `clock` is a function like `time.monotonic`. The line is
    written to `stream`, which defaults to stderr. Write errors are ignored.
    """

    def __init__(
        self,
        mode: str,
        stream: TextIO | None = None,
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        stream = stream or sys.stderr
        if log.is_json() and mode == "rich":
            raise UsageError(
                "--progress rich cannot be combined with --log-format json; remove one of them"
            )
        self._is_silent = (
            mode == "none" or quiet.is_on() or stream is None
        )  # a closed stderr is None
        self._is_live = not self._is_silent and (
            mode == "rich"
            or (
                mode == "auto"
                and not log.is_json()
                and stream.isatty()
                and os.environ.get("TERM", "dumb") != "dumb"
            )
        )
        self._stream = QuietStream(stream) if stream is not None else None
        self._clock = clock
        self._started_at = clock()
        self._first: tuple[float, FetchProgress] | None = None
        self._due = self._started_at + (0.0 if self._is_live else PERIOD_SECONDS)
        self._next_record = self._started_at + PERIOD_SECONDS

    def show(self, progress: FetchProgress) -> None:
        """Display the files and bytes transferred so far, unless the last update was too recent."""
        now = self._clock()
        first = self._first and (self._first[1].step, self._first[1].total_size)
        if first != (progress.step, progress.total_size):
            self._first = now, progress
        if self._is_silent or now < self._due:
            return
        self._due = now + (_LIVE_SECONDS if self._is_live else PERIOD_SECONDS)
        if log.is_json():
            fields = {name: v for name, v in asdict(progress).items() if v not in ("", None)}
            log.detail("progress", self._format_progress(progress), **fields)
            return
        self._write(self._format_progress(progress))
        if self._is_live and now >= self._next_record:
            self._next_record = now + PERIOD_SECONDS
            log.record(self._format_progress(progress))

    def close(self) -> None:
        """Clear the progress line if it was being updated in place."""
        if self._is_live:
            self._write("")

    def _format_progress(self, progress: FetchProgress) -> str:
        # The time before the first report was spent on preparations, such as a resume's checks.
        assert self._first is not None
        elapsed, moved = self._clock() - self._first[0], progress.size - self._first[1].size
        parts = [
            f"{format_count(progress.files)}/{format_count(progress.total_files, 'file')}",
            f"{format_size(progress.size)} of {format_size(progress.total_size)}",
        ]
        del parts[: bool(progress.total_size and not progress.total_files)]
        if moved > 0 and elapsed >= 1:
            parts.append(f"{format_size(moved / elapsed)}/s")
            # The first files are often those of tiny tables, which say nothing about the speed.
            done = _share(progress) - _share(self._first[1])
            if done >= 0.05 or (done > 0 and elapsed >= 60):
                left = elapsed * max(0.0, 1 - _share(progress)) / done
                parts.append(f"{format_duration(left)} left")
        return f"{progress.step}: " * bool(progress.step) + ", ".join(parts)

    def _write(self, text: str) -> None:
        if self._stream is None:
            return
        if self._is_live:
            self._stream.write(_REWRITE + text)
            self._stream.flush()
        else:
            self._stream.line(text)


def _share(progress: FetchProgress) -> float:
    return progress.size / max(1, progress.total_size) if progress.share is None else progress.share
