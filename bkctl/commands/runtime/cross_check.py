"""State how far a later backup has checked what the running command read from a log."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.codec.tso import format_ts
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.pitr.replay.cross_check import CrossCheck
    from bkctl.ui.terminal.output import Page

_META = "bkctl.cross_check"


def keep_cross_check(current: Callable[[], CrossCheck]) -> None:
    """Keep the source of the fact, which can change while the command reads more tables."""
    if (ctx := get_current_context(silent=True)) is not None:
        ctx.meta[_META] = current


def cross_check_fields() -> dict[str, object]:
    """Return the JSON field `log_check`, or no field if the command has read no log."""
    if (check := _current()) is None:
        return {}
    after = None if check.backup else check.unchecked_after
    return {"log_check": {"backup": check.backup or None, "unchecked_after_ts": after}}


def print_cross_check(page: Page, label: str = "  log     ") -> None:
    """Print the fact as a line of a summary, if the command has read a log."""
    if (check := _current()) is not None:
        page.line(label + _describe(check))


def log_cross_check() -> None:
    """Log the fact, for a command whose stdout has only data."""
    if (check := _current()) is not None:
        log.info("log_check", f"log: {_describe(check)}")


def _current() -> CrossCheck | None:
    ctx = get_current_context(silent=True)
    current: Callable[[], CrossCheck] | None = None if ctx is None else ctx.meta.get(_META)
    return None if current is None else current()


def _describe(check: CrossCheck) -> str:
    if check.backup:
        return f"checked against backup {check.backup}"
    return f"not checked against a backup after {format_ts(check.unchecked_after)}"
