"""Declare `--overrule`, and report the refusals that it has overruled."""

from __future__ import annotations

from typing import Annotated

import typer

from bkctl.commands.framework.declare import only_if_given
from bkctl.repository.overrules import Overrule, Overrules
from bkctl.ui.terminal import log

# A configured value would turn the refusals off for every later run.
OverruleOption = Annotated[
    list[Overrule] | None,
    typer.Option(
        "--overrule",
        metavar="WHAT",
        callback=only_if_given,
        help=(
            "Continue despite a refusal, and exit with 8. The refusal names WHAT: findings, "
            "changefeed, log-task, ingest-bug or downgrade. Repeatable. This option is read only "
            "from the command line."
        ),
    ),
]


def overrules_of(kinds: list[Overrule] | None) -> Overrules:
    """Return the state of a run with these values of `--overrule`."""
    return Overrules(map(Overrule, kinds or ()))


def with_overruled(code: int, overrules: Overrules) -> int:
    """Name each overruled refusal, and return the exit code of a run that ended with `code`."""
    for kind, reason in overrules.passed:
        log.warning("overruled", f"overruled {kind.value}: {reason}", kind=kind.value)
    return 8 if overrules.passed and code in (0, 7) else code
