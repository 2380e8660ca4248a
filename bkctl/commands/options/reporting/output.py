"""Declare the options for the configuration file, the log format and JSON output."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from bkctl.commands.framework.config_file import load_config
from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.ui.terminal import log
from bkctl.ui.terminal.log import LogFormat


def _use_log_format(log_format: LogFormat) -> LogFormat:
    log.use(log_format)
    return log_format


class ConfigOptions(OptionGroup, frozen=True):
    """Settings and output

    The options that select the configuration file and the format of log messages.
    """

    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            metavar="FILE",
            is_eager=True,
            callback=load_config,
            help=(
                "Read options from this TOML file. Default: ./bkctl.toml, or else "
                "~/.config/bkctl/config.toml."
            ),
        ),
    ] = None
    # Declared after --config, which may set it. Eager, so that errors in other options use this
    # format.
    log_format: Annotated[
        LogFormat,
        option(
            "--log-format",
            is_eager=True,
            callback=_use_log_format,
            help=(
                "Format of messages on stderr: human-readable text, or one JSON object per line."
            ),
        ),
    ] = LogFormat.TEXT


class Output(ConfigOptions, frozen=True):
    """Settings and output

    The --json option, together with --config and --log-format.
    """

    json: Annotated[
        bool, option("--json", help="Print the result as one JSON document on stdout.")
    ] = False
