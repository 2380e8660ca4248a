"""Show live progress on a terminal: a progress bar, the totals and one line per worker."""

from __future__ import annotations

from collections.abc import Callable
from typing import IO, cast

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from bkctl.codec.text.size import format_size
from bkctl.process.events import JobRange
from bkctl.ui.progress.counters import ActiveRange
from bkctl.ui.progress.lines import QuietStream, failure_line
from bkctl.ui.progress.periodic import PeriodicListener
from bkctl.ui.terminal import log, redaction
from bkctl.ui.terminal.human import format_count, format_duration
from bkctl.ui.terminal.keys import describe_key, shorten_middle

_REFRESHES_PER_SECOND = 4
_BAR_WIDTH = 30
_KEY_WIDTH = 40


class RichListener(PeriodicListener):
    """A progress display that is redrawn in place on the terminal four times per second.

    Failures are printed above the display. The log file gets the lines of the plain display.
    """

    def __init__(
        self,
        stream: QuietStream,
        clock: Callable[[], float],
        width: int | None = None,
        *,
        may_retry: bool = False,
    ) -> None:
        """Create a live progress display on `stream`, which must be a terminal."""
        super().__init__(clock, may_retry=may_retry)
        file = cast("IO[str]", stream)
        self._console = Console(file=file, force_terminal=True, width=width, highlight=False)
        self._is_over = False
        self._failure_style = "yellow" if may_retry else "red"
        self._live = Live(
            get_renderable=self._render,
            console=self._console,
            refresh_per_second=_REFRESHES_PER_SECOND,
            # Leave stdout unchanged, because other programs read the results from it.
            redirect_stdout=False,
        )

    def started(self, total_ranges: int, approximate_keys: int | None, jobs: int) -> None:
        super().started(total_ranges, approximate_keys, jobs)
        self._live.start(refresh=True)

    def show_progress(self, *, finished: bool = False) -> None:
        log.record(self.tally.format_summary(finished=finished))

    def range_failed(self, worker: int, backup_range: JobRange, kind: str, message: str) -> None:
        line = failure_line(backup_range, kind, message, may_retry=self.tally.may_retry)
        log.record(line)
        super().range_failed(worker, backup_range, kind, message)
        self._console.print(Text(redaction.shown(line), self._failure_style), soft_wrap=True)
        self._live.refresh()

    def finished(self) -> None:
        self._is_over = True
        self._live.stop()
        super().finished()

    def _render(self) -> RenderableType:
        """Build the progress bar, totals and per-worker lines that are drawn on the terminal.

        The `rich` library calls this method from its refresh thread.
        """
        lines: list[RenderableType] = [self._bar(), self._figures()]
        if not self._is_over:
            workers = dict(self.tally.workers)
            lines += [_worker_line(number, workers[number]) for number in sorted(workers)]
        return Group(*lines)

    def _bar(self) -> Table:
        tally = self.tally
        times = [format_duration(tally.elapsed)]
        left = tally.seconds_left
        if left is not None and not self._is_over:
            times.append(f"{format_duration(left)} left")
        grid = Table.grid(padding=(0, 2))
        grid.add_column()
        grid.add_column(no_wrap=True, overflow="ellipsis")
        finished = tally.done + tally.failed
        grid.add_row(
            ProgressBar(total=max(1, tally.total), completed=finished, width=_BAR_WIDTH),
            Text(f"{tally.done:,}/{format_count(tally.total, 'range')}, {', '.join(times)}"),
        )
        return grid

    def _figures(self) -> Text:
        tally = self.tally
        kvs, plain_bytes = tally.shown(finished=self._is_over)
        figures = [
            format_count(kvs, "key"),
            format_size(plain_bytes),
            f"{format_size(tally.bytes_per_second)}/s",
        ]
        line = Text(", ".join(figures), no_wrap=True, overflow="ellipsis")
        if tally.failed:
            line.append(f", {tally.format_failed()}", self._failure_style)
        return line


def _worker_line(number: int, work: ActiveRange) -> Text:
    start = redaction.text(describe_key(work.backup_range.raw_start_key, "(start)"))
    return Text(
        f"worker {number}: region {work.backup_range.region.id} from "
        f"{shorten_middle(start, _KEY_WIDTH)}, {format_count(work.kvs, 'key')}",
        "dim",
        no_wrap=True,
        overflow="ellipsis",
    )
