"""Options that every command has without naming them: what becomes of what it says.

They do their work as they are read; the command's own function does not get them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.help import IS_ALL
from bkctl.commands.framework.option_groups import OptionGroup, flattened
from bkctl.ui.terminal import log, redaction
from bkctl.ui.terminal import quiet as held


def _use_log_file(ctx: typer.Context, log_file: Path | None) -> Path | None:
    if not ctx.resilient_parsing:
        log.keep_in(log_file)
    return log_file


def _use_redaction(ctx: typer.Context, redact: bool) -> bool:
    if not ctx.resilient_parsing:
        redaction.use(redact)
    return redact


def _use_quiet(ctx: typer.Context, quiet: bool) -> bool:
    if quiet and not ctx.resilient_parsing:
        held.begin(answers_too=ctx.info_name not in _ASKED_FOR_ANSWERS)
    return quiet


def _show_all(ctx: typer.Context, wanted: bool) -> bool:
    if wanted and not ctx.resilient_parsing:
        ctx.meta[IS_ALL] = True
        typer.echo(ctx.get_help())
        raise typer.Exit
    return wanted


# Nobody runs these but for what they print.
_ASKED_FOR_ANSWERS = frozenset(
    {"bench", "completion", "get", "list", "ranges", "regions", "scan", "show", "tso"}
)


class Log(OptionGroup, frozen=True):
    """Settings and output"""

    log_file: Annotated[
        Path | None,
        option(
            "--log-file",
            metavar="FILE",
            is_eager=True,
            callback=_use_log_file,
            help="Add what is said on stderr to FILE, too, each line with its time.",
        ),
    ] = None
    quiet: Annotated[
        bool,
        option(
            "--quiet",
            "-q",
            is_eager=True,
            callback=_use_quiet,
            help="Say nothing of a run that goes well.",
        ),
    ] = False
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
            help="Show ? for keys and names of tables, which are users' data, wherever they would "
            "be told.",
        ),
    ] = False


def log_options(log: Log) -> None:
    """What they are; see `with_log_options`."""


def with_log_options(command: Any, alone: typer.Typer) -> Any:
    """The command with these options behind its own; `alone` is an empty program."""
    alone.command()(flattened(log_options))
    for parameter in typer.main.get_command(alone).params:
        parameter.expose_value = False
        command.params.append(parameter)
    return command
