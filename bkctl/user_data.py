"""Mark the user's data in a message, so that the renderer can redact it.

Names of databases, tables, columns and indexes, keys, row values, and foreign text that may quote
them are user data. `private` encloses such a value in two Unicode noncharacters. They survive
formatting, wrapping in another error, and the way from a worker or a host. The renderer in
`bkctl.ui.terminal` removes them, or replaces the value with `?`.

Marked text is only for display. It must not reach a query, a file name or stored data.
"""

from __future__ import annotations

import re

HIDDEN = "?"
_OPEN, _CLOSE = "\ufdd0", "\ufdd1"
# A message that was shortened can lack the last mark.
_MARKED = re.compile(f"{_OPEN}[^{_CLOSE}]*{_CLOSE}?")


def private(value: object) -> str:
    """Return the text of `value`, marked as user data. An empty text stays empty."""
    text = unmarked(str(value))
    return text and f"{_OPEN}{text}{_CLOSE}"


def unmarked(text: str) -> str:
    """Return a message as the user sees it without --redact."""
    return text.replace(_OPEN, "").replace(_CLOSE, "")


def redacted(text: str) -> str:
    """Return a message with `?` in place of each piece of user data."""
    return unmarked(_MARKED.sub(HIDDEN, text))
