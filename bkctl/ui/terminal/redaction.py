"""Render user data: show it, or replace it with `?` as TiDB does with `redact-info-log`.

User data is what `bkctl.user_data` has marked in a text, and the value of a JSON field or column
that holds only keys or names. It is hidden with --redact, and always in the log file of a command
with an encryption key. Stored data is never redacted.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

from bkctl.ui.terminal.printable import printable
from bkctl.user_data import HIDDEN, private_key, redacted, unmarked

# A report's `digest` includes the first keys of a range's segments.
_USER_FIELDS = frozenset(
    {"start_key", "end_key", "key", "last_key", "primary", "digest", "filter", "statement"}
    | {"table", "tables", "database", "databases"}
)
_SECRET_FIELDS = _USER_FIELDS | {"crc64xor"}


class _Current:
    """The process-wide setting of --redact, which hides keys and table names in output."""

    is_on = False


def use(wanted: bool) -> None:
    """Turn --redact on or off; when it is on, all later output hides keys and table names."""
    _Current.is_on = wanted


def is_on() -> bool:
    """Return whether --redact is on, so that output must hide keys and table names."""
    return _Current.is_on


def text(message: str, *, is_secret: bool = False) -> str:
    """Return a message without marks. With --redact or `is_secret`, its user data is hidden."""
    return redacted(message) if is_secret or _Current.is_on else unmarked(message)


def shown(message: str, *, is_secret: bool = False) -> str:
    """Return a message as `text` does, with unprintable characters escaped."""
    return printable(text(message, is_secret=is_secret))


def key_in_hex(raw_key: bytes) -> str:
    """Return a key in upper-case hexadecimal, or `?` if redaction is on and it is not empty."""
    return text(private_key(raw_key))


def document(value: Any, name: str = "", *, is_secret: bool = False) -> Any:
    """Return the value of the JSON field `name`, with each string rendered by `text`."""
    hides = is_secret or _Current.is_on
    if isinstance(value, str):
        if hides and value and name in (_SECRET_FIELDS if is_secret else _USER_FIELDS):
            return HIDDEN
        return redacted(value) if hides else unmarked(value)
    if hides and name == "row_ranges":
        return []
    # Parts without user data are not copied, because a report can be large.
    if isinstance(value, dict):
        own = {inner: document(each, inner, is_secret=is_secret) for inner, each in value.items()}
        return value if own == value else own
    if isinstance(value, list | tuple):
        listed = [document(each, name, is_secret=is_secret) for each in value]
        return value if listed == value else listed
    return value


def rows(
    columns: Sequence[str], listed: Iterable[Sequence[Any]], data: Collection[str] = ()
) -> Iterator[Sequence[Any]]:
    """Render the rows `listed` as `document` does, except for the `data` that was asked for."""
    for row in listed:
        yield [
            value if type(value) is int or name in data else document(value, name)
            for name, value in zip(columns, row, strict=True)
        ]
