"""Keep what the running command knows about its data, which decides its reads and its outcome."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any

import typer
from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.commands.framework.config_file import is_typed
from bkctl.ui.terminal import log
from bkctl.verdict.decision import Use, Verdict
from bkctl.verdict.kinds import Flag, Overrule, WayOut

if TYPE_CHECKING:
    from bkctl.history.sources.drops.statement import Moment
    from bkctl.pitr.replay.comparing.cross_check import CrossCheck
    from bkctl.repository.read.gate import ReadGate

_META = "bkctl.knowledge"


class Knowledge:
    """What one run of a command knows about the data that it reads."""

    def __init__(self, verdict: Verdict) -> None:
        self.verdict = verdict
        self.moment: Moment | None = None
        """What --before-drop has selected."""
        self.cross_check: Callable[[], CrossCheck | None] = lambda: None
        """Returns how far a backup has checked the log, which changes as more tables are read."""

    @cached_property
    def gate(self) -> ReadGate:
        """The gate, which brings the facts about backups to the verdict."""
        from bkctl.repository.read.gate import ReadGate

        return ReadGate(self.verdict)


def knowledge() -> Knowledge:
    """Return that of the running command, whose verdict knows the options that lift refusals."""
    if (ctx := get_current_context(silent=True)) is None:
        return Knowledge(Verdict())
    if _META not in ctx.meta:
        use = _use(ctx)
        given = (each for each in Flag if use is not Use.OVERWRITE or is_typed(ctx, each))
        # A setting that is meant for backups must not let wrong data replace live rows.
        allowed: list[WayOut] = [each for each in given if ctx.params.get(each)]
        allowed += map(Overrule, ctx.params.get("overrule") or ())
        ctx.meta[_META] = Knowledge(Verdict(allowed, use, log.tell_once))
    known: Knowledge = ctx.meta[_META]
    return known


def current_verdict() -> Verdict:
    """Return the verdict of the running command."""
    return knowledge().verdict


def current_gate() -> ReadGate:
    """Return the gate of the running command."""
    return knowledge().gate


def _use(ctx: Any) -> Use:
    if ctx.command.name in ("get", "scan"):
        return Use.SHOW
    return Use.OVERWRITE if ctx.params.get("as_new") or ctx.params.get("apply") else Use.DELIVER


@contextmanager
def ending_as_admitted() -> Iterator[None]:
    """Let a command that finishes in the block end with the exit code of its verdict."""
    try:
        yield
    except typer.Exit:
        _name_overruled()
        raise
    _name_overruled()
    if code := current_verdict().exit_code():
        raise typer.Exit(code)


def _name_overruled() -> None:
    for kind, reason in current_verdict().overruled:
        log.warning("overruled", f"overruled {kind.value}: {reason}", kind=kind.value)
