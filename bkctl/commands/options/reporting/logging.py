"""Declare the logging and help options that are added to every command.

They take effect through callbacks while they are parsed, and are not passed to the command
function.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from bkctl.commands.framework.config_file import skip_unusable
from bkctl.commands.framework.declare import option
from bkctl.commands.framework.help import IS_ALL
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.errors import UsageError
from bkctl.ui.terminal import log, redaction
from bkctl.ui.terminal import quiet as held


def _use_log_file(ctx: typer.Context, log_file: Path | None) -> Path | None:
    if not ctx.resilient_parsing:
        try:
            log.set_log_file(log_file)
        except UsageError as e:
            skip_unusable(ctx, "log_file", e)
    return log_file


def _use_redaction(ctx: typer.Context, redact: bool) -> bool:
    if not ctx.resilient_parsing:
        redaction.use(redact)
    return redact


def _use_quiet(ctx: typer.Context, quiet: bool) -> bool:
    if quiet and not ctx.resilient_parsing:
        held.begin(answers_too=ctx.info_name not in _ASKED_FOR_ANSWERS)
    return quiet


def _use_warnings_only(ctx: typer.Context, wanted: bool) -> bool:
    if wanted and not ctx.resilient_parsing:
        held.begin(answers_too=ctx.info_name not in _ASKED_FOR_ANSWERS, shows_warnings=True)
    return wanted


def _show_all(ctx: typer.Context, wanted: bool) -> bool:
    if wanted and not ctx.resilient_parsing:
        ctx.meta[IS_ALL] = True
        typer.echo(ctx.get_help())
        raise typer.Exit
    return wanted


# Printing is the purpose of these commands, so --quiet does not suppress their stdout.
_ASKED_FOR_ANSWERS = frozenset(
    {"bench", "completion", "get", "list", "ranges", "regions", "scan", "show", "tso"}
)


class Log(OptionGroup, frozen=True):
    """Settings and output

    The logging and help options that every command has.
    """

    log_file: Annotated[
        Path | None,
        option(
            "--log-file",
            metavar="FILE",
            is_eager=True,
            callback=_use_log_file,
            help="Also append stderr messages to this file, with timestamps.",
        ),
    ] = None
    quiet: Annotated[
        bool,
        option(
            "--quiet",
            "-q",
            is_eager=True,
            callback=_use_quiet,
            help="Print no messages unless the command fails.",
        ),
    ] = False
    warnings_only: Annotated[
        bool,
        option(
            "--warnings-only",
            is_eager=True,
            callback=_use_warnings_only,
            help=(
                "Like --quiet, but print the warnings that need a person, such as a host that is "
                "down. Use it in scheduled jobs: a healthy run prints nothing."
            ),
        ),
    ] = False
    ignore_setting: Annotated[
        list[str] | None,
        typer.Option(
            "--ignore-setting",
            metavar="NAMES",
            help=(
                "Ignore the configuration file and the environment for these options, such as "
                "incremental,pd."
            ),
        ),
    ] = None
    help_all: Annotated[
        bool,
        typer.Option(
            "--help-all", is_eager=True, callback=_show_all, help="Show all options and details."
        ),
    ] = False
    redact: Annotated[
        bool,
        option(
            "--redact",
            is_eager=True,
            callback=_use_redaction,
            help="Replace user data (keys and table names) with ? in messages and reports.",
        ),
    ] = False
