"""The options that say who is told how a run ended."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup


class Hooks(OptionGroup, frozen=True):
    """Who is told of the end"""

    metrics_file: Annotated[
        Path | None,
        option(
            "--metrics-file",
            metavar="FILE",
            help="Write Prometheus metrics of the run, at its end.",
        ),
    ] = None
    on_success: Annotated[
        str | None,
        option(
            "--on-success",
            metavar="CMD",
            help="Run CMD after exit code 0; its input is the report.",
        ),
    ] = None
    on_failure: Annotated[
        str | None,
        option("--on-failure", metavar="CMD", help="Run CMD after any other exit code."),
    ] = None
