"""Report the end of a run to the metrics file and the hooks.

Every outcome after option parsing is reported: success, failed key ranges, unreadable input, a
locked repository, a signal, a stall, and even a bug in bkctl.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.commands.runtime.exit_codes import exit_code_of
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import BkctlError, CancelledError, UsageError
from bkctl.process.events import Listener, Listeners, OperationCounts
from bkctl.process.host import streams
from bkctl.process.shortage import os_error_reason
from bkctl.process.watchdog import WATCHDOG, finish_within
from bkctl.ui.terminal import log, quiet, secrets
from bkctl.user_data import private
from bkctl.verdict.outcome import Outcome

if TYPE_CHECKING:
    from bkctl.commands.options.reporting.hooks import Hooks
    from bkctl.commands.runtime.run_hooks import SpareRunner
    from bkctl.repository.backup_dir.report import Report
    from bkctl.ui.metrics.backup_metrics import RunMetrics
    from bkctl.ui.metrics.outcome import CommandOutcome
    from bkctl.ui.metrics.task_metrics import TaskMetrics

_WRITE_SECONDS = 2.0

FailedReport = Callable[[BkctlError], "Report | CommandOutcome"]
"""A function that builds a report for a run that failed before it produced one."""


class _Downloads(Listener):
    """Adds up the bytes that all processes of a command read from the repository."""

    size = 0

    def storage_used(self, counts: Sequence[OperationCounts]) -> None:
        self.size += sum(each.bytes_received for each in counts)


class OutcomeReporter:
    """A context manager that reports a command's result when its block ends.

    Reporting means writing the metrics file and running the --on-success or --on-failure hook.
    Exceptions propagate afterwards. The command assigns its result to `report`. A run that had
    nothing to do sets `is_skipped`, and is then not reported.

    - `command`: the prefix of the metric names. `backup` reports a `Report`, and other commands
      report a `CommandOutcome`.
    - `failed`: builds the report if the block raises an error before it assigns one.
    - `is_raw`: true for a backup of RawKV data.
    - `on_unwritable`: receives the error of an unwritable metrics file, which is otherwise raised
      on entry. If it returns, the command runs without metrics.
    """

    def __init__(
        self,
        command: str,
        hooks: Hooks,
        failed: FailedReport,
        *,
        is_raw: bool = False,
        on_unwritable: Callable[[UsageError], None] | None = None,
    ) -> None:
        self._command, self._hooks = command, hooks
        self._is_raw, self._on_unwritable = is_raw, on_unwritable
        self._metrics: RunMetrics | TaskMetrics | None = None
        self.report: Report | CommandOutcome | None = None
        self.failed = failed
        self.is_skipped = False
        self.downloads = _Downloads()
        self._runner: SpareRunner | None = None
        self._is_reported = False

    def listener(self, *displays: Listener) -> Listener:
        """Return a progress listener that updates `displays`, `downloads` and any metrics."""
        metrics = () if self._metrics is None else (self._metrics,)
        return Listeners(*displays, self.downloads, *metrics)

    def __enter__(self) -> OutcomeReporter:
        WATCHDOG.report = self.report_abandoned
        streams.defer_output_error()
        try:
            if WATCHDOG.is_running and self._hooks.on_failure:
                from bkctl.commands.runtime.run_hooks import SpareRunner

                self._runner = SpareRunner()
            self._begin()
        except BaseException as e:
            self.__exit__(type(e), e, None)
            raise
        return self

    def _begin(self) -> None:
        """Start collecting metrics if --metrics-file is set.

        Raise UsageError if the metrics file is not writable.
        """
        path = self._hooks.metrics_file
        if path is None:
            return
        from bkctl.ui.metrics.metrics_file import check_metrics_file

        try:
            check_metrics_file(path)
        except UsageError as e:
            if self._on_unwritable is None:
                raise
            self._on_unwritable(e)
            return
        self._metrics = self._new_metrics()

    def _new_metrics(self) -> RunMetrics | TaskMetrics:
        if self._command == "backup":
            from bkctl.ui.metrics.backup_metrics import RunMetrics

            return RunMetrics(self._command, is_raw=self._is_raw)
        from bkctl.ui.metrics.task_metrics import TaskMetrics

        return TaskMetrics(self._command)

    def report_refusal(self, error: BaseException) -> None:
        """Report a command that has failed before it could enter this reporter."""
        self._on_unwritable = lambda e: log.warning("metrics_file", str(e))
        self._begin()
        self.__exit__(type(error), error, None)

    def report_abandoned(self, error: BkctlError) -> None:
        """Report a command that the watchdog ends. Any file, including the log, may hang."""
        from bkctl.commands.runtime.run_hooks import HOOK_SECONDS, run_hook

        hooks, code = self._hooks, exit_code_of(error)

        def tell() -> None:
            quiet.end(went_well=False)
            log.error("error", str(error), kind=error.kind, exit_code=code)

        def write(path: Path) -> None:
            self._write_metrics(self._metrics or self._new_metrics(), path, report, code)

        finish_within(_WRITE_SECONDS, tell)
        if self._is_reported:
            return
        report = self.failed(error)
        if hooks.metrics_file is not None:
            finish_within(2 * _WRITE_SECONDS, partial(write, hooks.metrics_file))
        if hooks.on_failure:
            run = run_hook if self._runner is None else self._runner.run
            hook = partial(run, "--on-failure", hooks.on_failure, report, code)
            finish_within(HOOK_SECONDS + _WRITE_SECONDS, hook)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Write the metrics file and run the user's --on-success or --on-failure hook.

        `error` is the exception that ended the command, if any. The command's exit code stays the
        same if the hook fails or the file cannot be written.
        """
        WATCHDOG.stand_back()
        hooks = self._hooks
        code = current_verdict().exit_code() if error is None else exit_code_of(error)
        hook = ("--on-failure", hooks.on_failure) if code else ("--on-success", hooks.on_success)
        if self.is_skipped or (self._metrics is None and not hook[1]):
            return
        report = self.report or self.failed(as_bkctl_error(error))
        try:
            if self._metrics is not None and hooks.metrics_file is not None:
                self._write_metrics(self._metrics, hooks.metrics_file, report, code)
        finally:
            WATCHDOG.stand_back()
            self._is_reported = True
            if hook[1]:
                from bkctl.commands.runtime.run_hooks import run_hook

                status = Outcome(report.status).ending_with(code).status
                run_hook(hook[0], hook[1], replace(report, status=status), code)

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
            log.warning(
                "metrics_file",
                f"--metrics-file {e}; its counters restart from zero. Check that no other program "
                "writes this file",
            )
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


def early_failure_report(
    name: str,
    started_at: float,
    error: BkctlError,
    *,
    is_raw: bool = False,
    start_ts: int = 0,
    end_ts: int = 0,
) -> Report:
    """Build the report of a backup that failed before it started, such as on an invalid option."""
    from bkctl.repository.backup_dir.report import RangeError, Report

    return Report(
        name=secrets.mask(name),
        status="cancelled" if isinstance(error, CancelledError) else "failed",
        mode="raw" if is_raw else "txn",
        start_ts=start_ts,
        end_ts=end_ts,
        seconds=round(time.time() - started_at, 3),
        errors=(RangeError(0, b"", b"", error.kind, secrets.mask(str(error))),),
        started_at=started_at,
    )


def as_bkctl_error(error: BaseException | None) -> BkctlError:
    """Convert the exception that ended a command into a `BkctlError`, for hooks and metrics."""
    if isinstance(error, BkctlError):
        return error
    if isinstance(error, KeyboardInterrupt):
        return CancelledError(exit_code_of(error) - 128)
    if isinstance(error, OSError):
        return BkctlError(f"{error.filename or 'input or output'}: {os_error_reason(error)}")
    return BkctlError(f"{type(error).__name__}: {private(error)}")
