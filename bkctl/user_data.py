"""Mark the user's data in a message, so that the renderer can redact it.

Names of databases, tables, columns and indexes, keys, row values, checksums of them, and foreign
text that may quote them are user data. `private` encloses such a value in two Unicode
noncharacters. They survive formatting, wrapping in another error, and the way from a worker or a
host. The renderer in `bkctl.ui.terminal` removes them, or replaces the value with `?`.

Marked text is only for display. It must not reach a query, a file name or stored data.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

HIDDEN = "?"
_OPEN, _CLOSE, _OPEN_KEYS = "\ufdd0", "\ufdd1", "\ufdd2"
# A message that was shortened can lack the last mark.
_MARKED = re.compile(f"[{_OPEN}{_OPEN_KEYS}][^{_CLOSE}]*{_CLOSE}?")
_KEYS = re.compile(f"{_OPEN_KEYS}[^{_CLOSE}]*")
# A name may itself contain the characters that serve as marks.
_DATA_FIELDS = frozenset({"filter", "tables"})


def private(value: object, *, has_keys: bool = False) -> str:
    """Return the text of `value`, marked as user data. An empty text stays empty.

    `has_keys` lets the renderer add table names to the hexadecimal keys in the text.
    """
    text = unmarked(str(value))
    return text and f"{_OPEN_KEYS if has_keys else _OPEN}{text}{_CLOSE}"


def private_key(raw_key: bytes) -> str:
    """Return a key for a message: in upper-case hexadecimal, and marked as user data."""
    return private(raw_key.hex().upper(), has_keys=True)


def unmarked(text: str) -> str:
    """Return a message as the user sees it without --redact."""
    if text.isascii():
        return text
    return text.replace(_OPEN, "").replace(_CLOSE, "").replace(_OPEN_KEYS, "")


def unmarked_json(value: Any) -> Any:
    """Return a JSON value that is to be stored, without the marks in its sentences."""
    if isinstance(value, dict):
        own = {name: e if name in _DATA_FIELDS else unmarked_json(e) for name, e in value.items()}
        return value if own == value else own  # A report can be too large to copy.
    if isinstance(value, list | tuple):
        return list(map(unmarked_json, value))
    return unmarked(value) if isinstance(value, str) else value


def redacted(text: str) -> str:
    """Return a message with `?` in place of each piece of user data."""
    return unmarked(_MARKED.sub(HIDDEN, text))


def replace_keys(text: str, replace: Callable[[str], str]) -> str:
    """Return a message in which `replace` was applied to each piece of user data that has keys."""
    return _KEYS.sub(lambda found: replace(found[0]), text)
