"""Show a benchmark's progress on stderr: a bar on a terminal, or else periodic lines."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import IO, TYPE_CHECKING, TextIO, cast

from bkctl.ui.progress.lines import QuietStream
from bkctl.ui.progress.listeners import is_screen
from bkctl.ui.progress.periodic import PERIOD_SECONDS

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID


def make_watcher(mode: str, stream: TextIO, notify: Callable[[str], None]) -> SilentWatcher:
    """Return the progress display for a --progress mode: `auto`, `rich`, `plain` or `none`."""
    if mode == "none":
        return SilentWatcher(notify)
    if mode == "rich" or (mode == "auto" and is_screen(stream)):
        return RichWatcher(QuietStream(stream), notify)
    return PlainWatcher(QuietStream(stream), notify)


class SilentWatcher:
    """A display that prints notices but no progress."""

    def __init__(self, notify: Callable[[str], None]) -> None:
        self._notify = notify

    def __enter__(self) -> SilentWatcher:
        return self

    def __exit__(self, *exc: object) -> None:
        """Do nothing: this display holds no resources."""

    def start_store(self, store: str, steps: int) -> None:
        """Do nothing when the benchmark of a store starts, because no progress is shown."""

    def step(self, description: str) -> None:
        """Do nothing when a benchmark step starts, because no progress is shown."""

    def show_notice(self, note: str) -> None:
        self._notify(note)


class PlainWatcher(SilentWatcher):
    """A display that prints a line for each store, and then at most one line every ten seconds."""

    def __init__(
        self,
        stream: QuietStream,
        notify: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(notify)
        self._stream, self._clock = stream, clock
        self._store = ""
        self._done = self._steps = 0
        self._last = 0.0

    def start_store(self, store: str, steps: int) -> None:
        self._store, self._done, self._steps = store, 0, steps
        self._last = -PERIOD_SECONDS

    def step(self, description: str) -> None:
        self._done += 1
        if self._clock() - self._last >= PERIOD_SECONDS:
            self._last = self._clock()
            self._stream.line(f"{self._store}: {description} (step {self._done} of {self._steps})")


class RichWatcher(SilentWatcher):
    """A display that draws a progress bar for each store."""

    def __init__(self, stream: QuietStream, notify: Callable[[str], None]) -> None:
        from rich.console import Console
        from rich.progress import Progress

        super().__init__(notify)
        console = Console(file=cast("IO[str]", stream), force_terminal=True, highlight=False)
        self._progress: Progress = Progress(console=console, transient=True, redirect_stdout=False)
        self._task: TaskID | None = None
        self._store = ""
        self._done = 0

    def __enter__(self) -> RichWatcher:
        self._progress.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._progress.stop()

    def start_store(self, store: str, steps: int) -> None:
        if self._task is not None:
            self._progress.remove_task(self._task)
        self._store, self._done = store, 0
        self._task = self._progress.add_task(store, total=steps)

    def step(self, description: str) -> None:
        if self._task is not None:
            text = f"{self._store}: {description}"
            self._progress.update(self._task, description=text, completed=self._done, refresh=True)
            self._done += 1
