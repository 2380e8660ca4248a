"""State how far the data that the running command has read is checked.

A log is checked by a later backup, and an encrypted backup by its HMAC. The summary of
--before-drop goes to the same places.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.codec.tso import format_ts
from bkctl.commands.runtime.drop_summary import drop_fields, drop_lines
from bkctl.commands.runtime.verdict import current_gate
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.pitr.replay.comparing.cross_check import CrossCheck
    from bkctl.ui.terminal.output import Page

_META = "bkctl.cross_check"


def keep_cross_check(current: Callable[[], CrossCheck]) -> None:
    """Keep the source of the fact, which can change while the command reads more tables."""
    if (ctx := get_current_context(silent=True)) is not None:
        ctx.meta[_META] = current


def cross_check_fields() -> dict[str, object]:
    """Return the JSON field `log_check` if the command has read a log, and the gate's fields."""
    origin = current_gate().origin_fields() | drop_fields()
    if (check := _current()) is None:
        return origin
    after = None if check.backup else check.unchecked_after
    fields = {"backup": check.backup or None, "unchecked_after_ts": after}
    return origin | {"log_check": fields | ({"partly": check.partly} if check.partly else {})}


def print_cross_check(page: Page, label: str = "  log     ") -> None:
    """Print the facts, if there are any, as lines of a summary."""
    indent = label[: len(label) - len(label.lstrip())]
    for line in drop_lines():
        page.line(("  before  " if indent else "before: ") + line)
    for line in current_gate().origin_lines():
        page.line(indent + line)
    if (check := _current()) is not None:
        page.line(label + _describe(check))


def log_cross_check() -> None:
    """Log the facts, for a command whose stdout has only data."""
    for line in current_gate().origin_lines():
        log.info("origin", line)
    if (check := _current()) is not None:
        log.info("log_check", f"log: {_describe(check)}")


def _current() -> CrossCheck | None:
    ctx = get_current_context(silent=True)
    current: Callable[[], CrossCheck] | None = None if ctx is None else ctx.meta.get(_META)
    return None if current is None else current()


def _describe(check: CrossCheck) -> str:
    if check.backup:
        return f"checked against backup {check.backup}"
    text = f"not checked against a backup after {format_ts(check.unchecked_after)}"
    if check.partly:
        text += f"; backup {check.partly} confirms only the rows that were not written again"
    return text
