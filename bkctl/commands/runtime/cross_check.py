"""State how far the data that the running command has read is checked.

A log is checked by a later backup, and an encrypted backup by its HMAC. The summary of
--before-drop goes to the same places.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.codec.tso import format_ts
from bkctl.commands.runtime.drop_summary import drop_fields, drop_lines
from bkctl.commands.runtime.verdict import current_gate, knowledge
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.pitr.replay.comparing.cross_check import CrossCheck
    from bkctl.ui.terminal.output import Page


def cross_check_fields() -> dict[str, object]:
    """Return the JSON field `log_check` if the command has read a log, and the gate's fields."""
    origin = current_gate().origin_fields() | drop_fields()
    if (check := knowledge().cross_check()) is None:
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
    if (check := knowledge().cross_check()) is not None:
        page.line(label + _describe(check))


def log_cross_check() -> None:
    """Log the facts, for a command whose stdout has only data."""
    for line in current_gate().origin_lines():
        log.info("origin", line)
    if (check := knowledge().cross_check()) is not None:
        log.info("log_check", f"log: {_describe(check)}")


def _describe(check: CrossCheck) -> str:
    if check.backup:
        return f"checked against backup {check.backup}"
    text = f"not checked against a backup after {format_ts(check.unchecked_after)}"
    if check.partly:
        text += f"; backup {check.partly} confirms only the rows that were not written again"
    return text
