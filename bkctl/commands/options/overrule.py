"""Declare `--overrule`, whose values the command's gate reads."""

from __future__ import annotations

from typing import Annotated

import typer

from bkctl.commands.framework.declare import only_if_given
from bkctl.verdict.kinds import Overrule

# A configured value would turn the refusals off for every later run.
OverruleOption = Annotated[
    list[Overrule] | None,
    typer.Option(
        "--overrule",
        metavar="WHAT",
        callback=only_if_given,
        help=(
            "Continue despite a refusal, and exit with 8. The refusal names WHAT: findings, "
            "changefeed, log-task, ingest-bug, downgrade or check-constraints. Repeatable. This "
            "option is read only from the command line."
        ),
    ),
]
OverruleLostKey = Annotated[
    list[Overrule] | None,
    typer.Option(
        "--overrule",
        metavar="WHAT",
        callback=only_if_given,
        help=(
            "With lost-key, back up although no specified key opens the cluster's newest "
            "encrypted backup, and exit with 8. This option is read only from the command line."
        ),
    ),
]
OverruleFindings = Annotated[
    list[Overrule] | None,
    typer.Option(
        "--overrule",
        metavar="WHAT",
        callback=only_if_given,
        help=(
            "With findings, use a backup although a check has found wrong data in it, and exit "
            "with 8. This option is read only from the command line."
        ),
    ),
]
