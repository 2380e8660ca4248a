"""Keep the running command's gate for backups, which decides its exit code."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import typer
from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.repository.read.gate import ReadGate

_META = "bkctl.gate"


def current_gate() -> ReadGate:
    """Return the gate of the running command, with the values of its `--overrule`."""
    from bkctl.commands.runtime.skipped_backups import warn_once
    from bkctl.repository.overrules import Overrule, Overrules
    from bkctl.repository.read.gate import ReadGate

    if (ctx := get_current_context(silent=True)) is None:
        return ReadGate()
    if _META not in ctx.meta:
        overrules = Overrules(map(Overrule, ctx.params.get("overrule") or ()))
        only_shows = ctx.command.name in ("get", "scan")
        ctx.meta[_META] = ReadGate(overrules, warn_once, only_shows=only_shows)
    gate: ReadGate = ctx.meta[_META]
    return gate


@contextmanager
def ending_as_admitted() -> Iterator[None]:
    """Let a command that finishes in the block end with the exit code that its gate requires."""
    try:
        yield
    except typer.Exit as e:
        e.exit_code = _final_code(e.exit_code)
        raise
    if code := _final_code(0):
        raise typer.Exit(code)


def _final_code(code: int) -> int:
    """Name each overruled refusal, and return the exit code of a command that ended with `code`."""
    if _META not in get_current_context().meta:
        return code
    gate = current_gate()
    for kind, reason in gate.overrules.passed:
        log.warning("overruled", f"overruled {kind.value}: {reason}", kind=kind.value)
    return gate.exit_code(code)
