"""Declare the options for the hooks and the metrics file that report a run's result."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from bkctl.commands.framework.command_line import SECRET
from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup


class Hooks(OptionGroup, frozen=True):
    """Hooks and metrics

    The options that report a command's result to a Prometheus metrics file or to the user's shell
    commands (hooks).
    """

    metrics_file: Annotated[
        Path | None,
        option(
            "--metrics-file",
            metavar="FILE",
            help="Write Prometheus metrics to this file when the run ends.",
        ),
    ] = None
    on_success: Annotated[
        str | None,
        option(
            "--on-success",
            metavar="CMD",
            help=(
                "Run this shell command if bkctl succeeds (exit code 0). It receives the "
                "JSON report on stdin."
            ),
        ),
        SECRET,
    ] = None
    on_failure: Annotated[
        str | None,
        option(
            "--on-failure",
            metavar="CMD",
            help="Run this shell command if bkctl ends with a nonzero exit code.",
        ),
        SECRET,
    ] = None
