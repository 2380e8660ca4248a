"""Keep the running command's verdict, which refuses its reads and decides its exit code."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import typer
from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.commands.framework.config_file import is_typed
from bkctl.ui.terminal import log
from bkctl.verdict.decision import Use, Verdict
from bkctl.verdict.kinds import Flag, Overrule, WayOut

if TYPE_CHECKING:
    from bkctl.repository.read.gate import ReadGate

_VERDICT, _GATE = "bkctl.verdict", "bkctl.gate"


def current_verdict() -> Verdict:
    """Return the verdict of the running command, which knows the options that lift refusals."""
    if (ctx := get_current_context(silent=True)) is None:
        return Verdict()
    if _VERDICT not in ctx.meta:
        use = _use(ctx)
        given = (each for each in Flag if use is not Use.OVERWRITE or is_typed(ctx, each))
        # A setting that is meant for backups must not let wrong data replace live rows.
        allowed: list[WayOut] = [each for each in given if ctx.params.get(each)]
        allowed += map(Overrule, ctx.params.get("overrule") or ())
        ctx.meta[_VERDICT] = Verdict(allowed, use, log.tell_once)
    verdict: Verdict = ctx.meta[_VERDICT]
    return verdict


def _use(ctx: Any) -> Use:
    if ctx.command.name in ("get", "scan"):
        return Use.SHOW
    return Use.OVERWRITE if ctx.params.get("as_new") or ctx.params.get("apply") else Use.DELIVER


def current_gate() -> ReadGate:
    """Return the running command's gate, which brings the facts about backups to its verdict."""
    from bkctl.repository.read.gate import ReadGate

    ctx = get_current_context(silent=True)
    meta: dict[str, ReadGate] = {} if ctx is None else ctx.meta
    return meta.setdefault(_GATE, ReadGate(current_verdict()))


@contextmanager
def ending_as_admitted() -> Iterator[None]:
    """Let a command that finishes in the block end with the exit code that its verdict requires."""
    try:
        yield
    except typer.Exit as e:
        e.exit_code = _final_code(e.exit_code)
        raise
    if code := _final_code(0):
        raise typer.Exit(code)


def _final_code(code: int) -> int:
    """Name each overruled refusal, and return the exit code of a command that ended with `code`."""
    verdict = current_verdict()
    for kind, reason in verdict.overruled:
        log.warning("overruled", f"overruled {kind.value}: {reason}", kind=kind.value)
    return verdict.exit_code(code)
