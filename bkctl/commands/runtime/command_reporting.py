"""Provide hooks and metrics for commands other than backup and seal.

The hook options are added to these commands automatically, and each command records its result with
`record_result`. Every outcome after option parsing is reported, except in a dry run.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import typer
from msgspec.structs import replace

from bkctl.commands.framework.config_file import skip_unusable
from bkctl.commands.framework.option_groups import side_options
from bkctl.commands.options.reporting.hooks import Hooks
from bkctl.commands.runtime.backup_reporting import (
    OutcomeReporter,
    as_bkctl_error,
    early_failure_report,
)
from bkctl.commands.runtime.cross_check import cross_check_fields
from bkctl.commands.runtime.exit_codes import exit_code_of
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.ui.metrics.outcome import MAX_REPORTED_FAILURES, CommandOutcome, Failure
from bkctl.ui.terminal import log, secrets
from bkctl.verdict.outcome import OK, Outcome, hook_status

_META = "bkctl.watchers"


class _CurrentRun:
    """Process-wide storage for the running command's result.

    The user's hooks and the metrics file receive that result when the command ends.
    """

    outcome = CommandOutcome("", "")


def finish(
    fields: Mapping[str, object],
    own: Outcome = OK,
    *,
    is_partial: bool = False,
    has_minority: bool = False,
) -> dict[str, object]:
    """Settle the run's outcome like `Verdict.finish`, and return the command's JSON output.

    That has the `status`, what is known about the data, and the command's own `fields`. The exit
    code follows when the command returns.
    """
    verdict = current_verdict()
    outcome = verdict.finish(own, is_partial=is_partial, has_minority=has_minority)
    return {**verdict.fields(), **cross_check_fields(), **fields, "status": outcome.status}


def record_result(
    result: object,
    *,
    name: str = "",
    files: int = 0,
    size: int = 0,
    errors: Iterable[Failure] = (),
    gauges: dict[str, float] | None = None,
    findings: Iterable[tuple[str, int]] = (),
) -> None:
    """Record the running command's result for the user's hooks and the metrics file.

    `result` is the command's JSON output, and `name` is the backup that it worked on. `files` and
    `size` are the number of files and bytes that it processed, and `gauges` its own metrics.
    `findings` are counts by kind, which are added up. A later call replaces the recorded result.
    """
    secrets.forget([name])  # A backup's name, such as a UUID, can have the form of a key.
    failures = tuple(errors)[:MAX_REPORTED_FAILURES]
    totals: dict[str, int] = {}
    for kind, count in findings:
        totals[kind] = totals.get(kind, 0) + count
    _CurrentRun.outcome = CommandOutcome(
        "", "", name, failures, files, size, 0.0, result, gauges or {}, totals
    )


@contextlib.contextmanager
def reporting_outcome(ctx: typer.Context) -> Iterator[None]:
    """Wrap a bkctl command in a `with` block, and report its result when the block ends.

    Reporting means writing the metrics file and running the user's --on-success or --on-failure
    shell command. Exceptions propagate after the reporting. A dry run is not reported.
    """
    command = ctx.info_name or ""
    if ctx.params.get("dry_run"):
        yield
        return
    started_at, _CurrentRun.outcome = time.time(), CommandOutcome("", "")

    def outcome(error: BaseException | None) -> CommandOutcome:
        return _outcome(command, error, round(time.time() - started_at, 3))

    hooks = Hooks(**ctx.meta.get(_META, {}))
    on_unwritable = partial(skip_unusable, ctx, "metrics_file")
    with OutcomeReporter(command, hooks, outcome, on_unwritable=on_unwritable) as watch:
        try:
            yield
        except BaseException as e:
            watch.report = outcome(e)
            raise
        else:
            watch.report = outcome(None)
        finally:
            _log(watch.report)


def early_reporter(command: str, hooks: Hooks) -> OutcomeReporter:
    """Return the reporter for any command that has not got past its options."""
    if command in ("backup", "seal"):
        return OutcomeReporter("backup", hooks, partial(early_failure_report, "", time.time()))
    _CurrentRun.outcome = CommandOutcome("", "")
    return OutcomeReporter(command, hooks, lambda error: _outcome(command, error, 0.0))


def _outcome(command: str, error: BaseException | None, seconds: float) -> CommandOutcome:
    status, recorded = hook_status(exit_code_of(error)), _CurrentRun.outcome
    errors = recorded.errors
    if error is not None and not isinstance(error, typer.Exit):
        own = as_bkctl_error(error)
        errors = (Failure(own.kind, "\n".join((str(own), *own.steps))), *errors)
    return replace(recorded, command=command, status=status, errors=errors, seconds=seconds)


def _log(outcome: object) -> None:
    """Write the command's result to the log as a "finished" event, if there is a result."""
    assert isinstance(outcome, CommandOutcome)
    if outcome.result is None:
        return
    log.detail(
        "finished",
        f"{outcome.command}: {outcome.status}",
        "info" if outcome.status == "ok" else "error",
        command=outcome.command,
        status=outcome.status,
        name=outcome.name,
        files=outcome.files,
        size=outcome.size,
        seconds=outcome.seconds,
    )


def _keep(ctx: Any, param: Any, value: Any) -> Any:
    if value is not None:
        ctx.meta.setdefault(_META, {})[param.name] = value
    return value


def hook_options() -> Iterator[Any]:
    """Yield the options --on-success, --on-failure and --metrics-file, for `reporting_outcome`."""
    for parameter in side_options(Hooks):
        parameter.callback = _keep
        yield parameter
