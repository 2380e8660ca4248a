"""The options of every command that say where options come from, and how its answer is written."""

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
    """Settings and output"""

    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            metavar="FILE",
            is_eager=True,
            callback=load_config,
            help="Options in TOML; otherwise ./bkctl.toml or ~/.config/bkctl/config.toml.",
        ),
    ] = None
    # Behind --config, whose values it may take; eager, so that errors of others are written so.
    log_format: Annotated[
        LogFormat,
        option(
            "--log-format",
            is_eager=True,
            callback=_use_log_format,
            help="Lines on stderr: for people, or one JSON object each.",
        ),
    ] = LogFormat.TEXT


class Output(ConfigOptions, frozen=True):
    """Settings and output"""

    json: Annotated[bool, option("--json", help="Print one JSON document on stdout.")] = False
