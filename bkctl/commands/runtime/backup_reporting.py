"""Report the end of a run to the metrics file and the hooks.

Every outcome after option parsing is reported: success, failed key ranges, unreadable input, a
locked repository, a signal, and even a bug in bkctl.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.commands.runtime.exit_codes import exit_code_of
from bkctl.errors import BkctlError, CancelledError, UsageError
from bkctl.process.events import Listeners
from bkctl.process.shortage import os_error_reason
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.commands.options.hooks import Hooks
    from bkctl.process.events import Listener
    from bkctl.repository.backup_dir.report import Report
    from bkctl.ui.metrics.backup_metrics import RunMetrics
    from bkctl.ui.metrics.outcome import CommandOutcome
    from bkctl.ui.metrics.task_metrics import TaskMetrics

FailedReport = Callable[[BkctlError], "Report | CommandOutcome"]
"""A function that builds a report for a run that failed before it produced one."""


class Watchers(Struct, frozen=True):
    """The settings for reporting a command's result to the metrics file and the user's hooks.

    - `command`: the bkctl command's name, which is the prefix of the metric names.
    - `hooks`: the values of --metrics-file, --on-success and --on-failure.
    - `is_raw`: true for a backup of RawKV data.
    - `makes_backup`: true if the command creates a backup, and so reports a `Report`. Other
      commands report a `CommandOutcome`.
    - `on_unwritable`: receives the error of an unwritable metrics file. If it returns, the command
      runs without metrics.
    """

    command: str
    hooks: Hooks
    is_raw: bool = False
    makes_backup: bool = True
    on_unwritable: Callable[[UsageError], None] | None = None


class OutcomeReporter:
    """Passes a command's result to the metrics file and the --on-success or --on-failure hook.

    The bkctl command assigns its result to `report`. If it raises an error before doing so,
    `failed(error)` is called to build the report. A run that had nothing to do sets `is_skipped`,
    and is then not reported.
    """

    def __init__(self, watchers: Watchers, failed: FailedReport) -> None:
        self._watchers = watchers
        self._metrics: RunMetrics | TaskMetrics | None = None
        self.report: Report | CommandOutcome | None = None
        self.failed = failed
        self.is_skipped = False

    def listener(self, display: Listener) -> Listener:
        """Return a progress listener that updates `display` and, if requested, the metrics."""
        if self._metrics is None:
            return display
        return Listeners(display, self._metrics)

    def begin(self) -> None:
        """Start collecting metrics if --metrics-file is set.

        Raise UsageError if the metrics file is not writable.
        """
        path = self._watchers.hooks.metrics_file
        if path is None:
            return
        from bkctl.ui.metrics.metrics_file import check_metrics_file

        try:
            check_metrics_file(path)
        except UsageError as e:
            if self._watchers.on_unwritable is None:
                raise
            self._watchers.on_unwritable(e)
            return
        if self._watchers.makes_backup:
            from bkctl.ui.metrics.backup_metrics import RunMetrics

            self._metrics = RunMetrics(self._watchers.command, is_raw=self._watchers.is_raw)
        else:
            from bkctl.ui.metrics.task_metrics import TaskMetrics

            self._metrics = TaskMetrics(self._watchers.command)

    def end(self, error: BaseException | None) -> None:
        """Write the metrics file and run the user's --on-success or --on-failure hook.

        `error` is the exception that ended the command, if any. The command's exit code stays the
        same if the hook fails or the file cannot be written.
        """
        hooks, code = self._watchers.hooks, exit_code_of(error)
        hook = ("--on-failure", hooks.on_failure) if code else ("--on-success", hooks.on_success)
        if self.is_skipped or (self._metrics is None and not hook[1]):
            return
        report = self.report or self.failed(as_bkctl_error(error))
        try:
            if self._metrics is not None and hooks.metrics_file is not None:
                self._write_metrics(self._metrics, hooks.metrics_file, report, code)
        finally:
            if hook[1]:
                from bkctl.commands.runtime.run_hooks import run_hook

                run_hook(hook[0], hook[1], report, code)

    @staticmethod
    def _write_metrics(
        metrics: RunMetrics | TaskMetrics, path: Path, report: Report | CommandOutcome, code: int
    ) -> None:
        from bkctl.ui.metrics.metrics_file import (
            read_other_commands_series,
            read_samples,
            write_metrics,
        )

        others = b""
        try:
            before = read_samples(path)
            others = read_other_commands_series(path, metrics.prefix)
        except BkctlError as e:
            log.warning("metrics_file", f"--metrics-file {e}; its counters restart from zero")
            before = {}
        metrics.finish(report, code, time.time())
        metrics.set_warnings(log.count_warnings())
        try:
            write_metrics(path, metrics.render(before) + others)
        except OSError as e:
            reason = e.strerror or e
            log.warning(
                "metrics_file",
                f"--metrics-file {path}: cannot be written ({reason}); check that its directory "
                "exists and is writable",
            )


@contextlib.contextmanager
def watched(watchers: Watchers, failed: FailedReport) -> Iterator[OutcomeReporter]:
    """Wrap a bkctl command in a `with` block, and report its result when the block ends.

    Reporting means writing the metrics file and running the user's --on-success or --on-failure
    shell command. Assign the result to `report` on the yielded object. If the block raises before
    that, `failed(error)` builds the report. Exceptions propagate after the reporting.

    Raise UsageError on entry if the metrics file is not writable.
    """
    watch = OutcomeReporter(watchers, failed)
    error: BaseException | None = None
    try:
        watch.begin()
        yield watch
    except BaseException as e:
        error = e
        raise
    finally:
        watch.end(error)


def as_bkctl_error(error: BaseException | None) -> BkctlError:
    """Convert the exception that ended a command into a `BkctlError`, for hooks and metrics."""
    if isinstance(error, BkctlError):
        return error
    if isinstance(error, KeyboardInterrupt):
        return CancelledError(exit_code_of(error) - 128)
    if isinstance(error, OSError):
        return BkctlError(f"{error.filename or 'input or output'}: {os_error_reason(error)}")
    return BkctlError(f"{type(error).__name__}: {error}")
