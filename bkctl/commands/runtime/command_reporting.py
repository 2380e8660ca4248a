"""Watches over commands that take no backup, as `watch` does over those that do.

They have the options here without naming them, and tell what came of them by `tell`. Whoever is
named there hears of every end that comes after the options were read; of a dry run nobody does.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator
from typing import Any

import typer

from bkctl.commands.framework.option_groups import flattened
from bkctl.commands.options.hooks import Hooks
from bkctl.commands.runtime.backup_reporting import Watchers, as_own, watched
from bkctl.commands.runtime.exit_codes import exit_code_of
from bkctl.ui.metrics.outcome import FAILURES_TOLD, CommandOutcome, Failure
from bkctl.ui.terminal import log

_STATUSES = {0: "ok", 5: "damaged"}
_META = "bkctl.watchers"


class _CurrentRun:
    """What the command that is running has told."""

    outcome = CommandOutcome("", "")


def tell(
    result: object,
    *,
    name: str = "",
    files: int = 0,
    size: int = 0,
    errors: Iterable[Failure] = (),
) -> None:
    """Say what came of the command that is running; see Outcome. The last word counts."""
    told = tuple(errors)[:FAILURES_TOLD]
    _CurrentRun.outcome = CommandOutcome("", "", name, told, files, size, 0.0, result)


@contextlib.contextmanager
def watched_over(ctx: typer.Context) -> Iterator[None]:
    """Run a command within the block, and tell its watchers how it ended; its error passes."""
    command = ctx.info_name or ""
    if ctx.params.get("dry_run"):
        yield
        return
    begun, _CurrentRun.outcome = time.time(), CommandOutcome("", "")

    def outcome(error: BaseException | None) -> CommandOutcome:
        return _outcome(command, error, round(time.time() - begun, 3))

    watchers = Watchers(command, Hooks(**ctx.meta.get(_META, {})), makes_backup=False)
    with watched(watchers, outcome) as watch:
        try:
            yield
        except BaseException as e:
            watch.report = outcome(e)
            raise
        else:
            watch.report = outcome(None)
        finally:
            _log(watch.report)


def _outcome(command: str, error: BaseException | None, seconds: float) -> CommandOutcome:
    code, told = exit_code_of(error), _CurrentRun.outcome
    errors = told.errors
    if error is not None and not isinstance(error, typer.Exit):
        own = as_own(error)
        errors = (Failure(own.kind, str(own)), *errors)
    status = _STATUSES.get(code, "cancelled" if code > 128 else "failed")
    return CommandOutcome(
        command, status, told.name, errors, told.files, told.size, seconds, told.result
    )


def _log(outcome: object) -> None:
    """Sum it up for machines, unless the command has come to nothing: its error says all then."""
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


def watch_options(hooks: Hooks) -> None:
    """What they are; see `with_watch_options`."""


def with_watch_options(command: Any, alone: typer.Typer) -> Any:
    """The command with these options behind its own; `alone` is an empty program."""
    alone.command()(flattened(watch_options))
    for parameter in typer.main.get_command(alone).params:
        parameter.expose_value = False
        parameter.callback = _keep
        command.params.append(parameter)
    return command
