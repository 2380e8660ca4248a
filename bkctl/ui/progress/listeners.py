"""Show a run's progress on stderr: a live display on a terminal, periodic lines elsewhere.

Progress output is optional. If stderr is closed or full, the output is dropped and the run
continues.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from typing import TextIO

from bkctl.errors import UsageError
from bkctl.process.events import JobRange, Listener
from bkctl.ui.progress.json_progress import JsonListener
from bkctl.ui.progress.lines import QuietStream, failure_line
from bkctl.ui.progress.periodic import PeriodicListener
from bkctl.ui.terminal import log, quiet


def make_listener(
    mode: str,
    stream: TextIO | None = None,
    *,
    clock: Callable[[], float] = time.monotonic,
    may_retry: bool = False,
) -> Listener:
    """Create the object that displays a command's progress in the given --progress mode.

    The mode is `auto`, `rich`, `plain` or `none`; any other raises UsageError. `auto` selects
    `rich` on a terminal that can move its cursor, and `plain` elsewhere. `stream` defaults to
    stderr.

    If the log format is JSON, progress is logged as JSON too, `none` omits only the periodic lines,
    and `rich` raises UsageError. With `may_retry`, a failed key range is shown as unfinished, and
    the run must report the remaining errors at its end. The returned object's methods never raise.
    """
    if mode not in ("auto", "rich", "plain", "none"):
        raise UsageError(f"{mode!r} is not a valid --progress mode; use auto, rich, plain or none")
    if quiet.is_on():
        mode = "none"
    if log.is_json():
        if mode == "rich":
            raise UsageError(
                "--progress rich cannot be combined with --log-format json; remove one of them"
            )
        return JsonListener(clock, logs_progress=mode != "none", may_retry=may_retry)
    stream = stream or sys.stderr
    if mode == "none" or stream is None:  # a closed stderr is None
        return Listener()
    if mode == "rich" or (mode == "auto" and is_screen(stream)):
        from bkctl.ui.progress.live import RichListener

        return RichListener(QuietStream(stream), clock, may_retry=may_retry)
    return PlainListener(QuietStream(stream), clock, may_retry=may_retry)


def is_screen(stream: TextIO) -> bool:
    """Return whether the stream is a terminal that can move its cursor."""
    return stream.isatty() and os.environ.get("TERM", "dumb") not in ("dumb", "unknown")


class PlainListener(PeriodicListener):
    """A progress display that prints plain lines of text.

    It prints the progress at most every ten seconds and when the run ends. It also prints each
    failure.
    """

    def __init__(
        self, stream: QuietStream, clock: Callable[[], float], *, may_retry: bool = False
    ) -> None:
        super().__init__(clock, may_retry=may_retry)
        self._stream = stream

    def show_progress(self, *, finished: bool = False) -> None:
        self._stream.line(self.tally.format_summary(finished=finished))

    def range_failed(self, worker: int, backup_range: JobRange, kind: str, message: str) -> None:
        self._stream.line(failure_line(backup_range, kind, message, may_retry=self.tally.may_retry))
        super().range_failed(worker, backup_range, kind, message)
