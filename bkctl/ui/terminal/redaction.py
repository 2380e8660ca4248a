"""Remove keys and table names from output and logs for `--redact`.

Both are user data, and each is shown as `?`, as TiDB does with `redact-info-log`. Messages can come
from other machines and from the reports of earlier runs, so they are redacted by pattern when they
are displayed. Keys in messages are upper-case hexadecimal; a key with only decimal digits is
distinguished from a number by the surrounding words. Stored data is never redacted.

The log file of a command with an encryption key is always redacted, and more strictly: it also
loses whatever is quoted or looks like a name, and checksums.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, cast

from bkctl.user_data import redacted, unmarked

MARK = "?"
# A report's `digest` includes the first keys of a range's segments.
_USER_FIELDS = frozenset(
    {"start_key", "end_key", "key", "primary", "digest", "tables", "databases", "filter"}
)
# These fields contain no keys, but their values may look like one.
_PLAIN_FIELDS = frozenset({"name", "base", "storage", "host"})

_HEX = r"\b(?:[0-9A-F]{2})+\b…?"
_QUOTED = r"""(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
# Reports of earlier releases say "is no X" where current messages say "is not a X".
_IS_NOT = r"(?= is not? )"
# The patterns are applied in order. Group 1 is kept, and the rest of the match becomes the mark.
_USER_DATA = (
    r"([`)] WHERE ).+",
    rf"(\[){_HEX}(?=, (?:{_HEX})?\))",
    rf"(\[\??, ){_HEX}(?=\))",
    rf"""((?:key|keys|primary|value of|order at|near)"?[ :=]+"?){_HEX}""",
    rf"(keys \? to ){_HEX}",
    rf"(){_HEX}{_IS_NOT}",
    # Any hexadecimal string that contains a letter, or has more digits than a 64-bit number.
    rf"()(?<![\w.-])(?=[0-9]*[A-F]|[0-9]{{21}}){_HEX}(?![\w-])",
    # Encoded data can contain keys. It is lower-case like a hash, but longer than a SHA-256.
    r"()\b[0-9a-f]{65,}\b",
    rf"()\bb{_QUOTED}",
    rf"(-key: )(?:{_QUOTED}|\S+){_IS_NOT}",
    rf"(take one of them, ){_QUOTED}",
    rf"(--filter ){_QUOTED}(?:: {_QUOTED})?",
    r"(--filter ).+?(?=: no table fits)",
    r"(\btables that fit |\bnot fully in this backup: )[^;]+",
    r"(\btable )\S+\.\S+(?=: )",
    r"(\brun: ALTER TABLE ).+",
    r"()`(?:[^`]|``)+`",
)
_SECRET_FIELDS = _USER_FIELDS | {"crc64xor"}
_SECRET_DATA = (
    r"(\bregion \d+ )\[.*\)(?= is unfinished| failed: )",
    r"(\bthe next key is |\bcannot decode the row | WHERE | where (?=`)|\b[Rr]un: ).+",
    r"(\b(?:CREATE|ALTER|DROP|RENAME|TRUNCATE|SELECT|INSERT|UPDATE|ADMIN) ).+",
    *_USER_DATA,
    rf"(^|\W)(?!'latest'|'--[a-z.-]+'){_QUOTED}",
    r"(--(?:filter|rename|start-key|end-key)[ =])(?!and |or )\S+",
    r"(\btable )[^:;]+\.[^:;]+(?=: )",
    r"(\bdatabase )[^,;]+(?=, which)",
    # The files of an export are named after their tables.
    r"()[^\s/]+(?=-schema[\w-]*\.sql|\.\d+\.(?:csv|sql|parquet|jsonl))",
    # A name with one dot, unless it is a number, an address, a path, an option, or a name of ours.
    r"()(?<![\w$./@-])(?![\d.]+\b|\d{8}T\d|backupmeta\.|crypter\.)[\w$][\w$-]*\."
    r"(?!(?:sst|json|lock|log|meta|toml|py|state)\b)[\w$][\w$-]*(?![\w$-]|\.\w|:\d)(?:[/:][\w$]+)?",
    r"()\bt\d+_[ri]\S*",
    r"()\b[0-9a-f]{16}\b",
)


class _Current:
    """The process-wide setting of --redact, which hides keys and table names in output."""

    is_on = False


def use(wanted: bool) -> None:
    """Turn --redact on or off; when it is on, all later output hides keys and table names."""
    _Current.is_on = wanted


def is_on() -> bool:
    """Return whether --redact is on, so that output must hide keys and table names."""
    return _Current.is_on


def text(message: str) -> str:
    """Return the message with keys and table names replaced by `?`, if redaction is on."""
    return _replaced(_USER_DATA, message) if _Current.is_on else unmarked(message)


def strictly[T](value: T) -> T:
    """Return a message or a JSON document without anything that may be encrypted data."""
    return cast("T", _hidden("", value, is_strict=True))


def key_in_hex(raw_key: bytes) -> str:
    """Return a key in upper-case hexadecimal, or `?` if redaction is on and it is not empty."""
    return MARK if _Current.is_on and raw_key else raw_key.hex().upper()


def names(listed: Sequence[str]) -> Sequence[str]:
    """Return the table names, or a `?` for each if redaction is on."""
    return [MARK] * len(listed) if _Current.is_on else listed


def document[T](value: T) -> T:
    """Return a JSON document with keys and table names replaced by `?`, if redaction is on."""
    return _hidden("", value) if _Current.is_on else value


def rows[T](columns: Sequence[str], listed: Iterable[Sequence[T]]) -> Iterable[Sequence[T]]:
    """Return the output rows `listed`, with TiKV keys and table names hidden if --redact is on.

    Hidden text becomes `?`. `columns` holds the name of each field of a row.
    """
    return _hidden_rows(columns, listed) if _Current.is_on else listed


def _hidden_rows(
    columns: Sequence[str], listed: Iterable[Sequence[Any]]
) -> Iterator[Sequence[Any]]:
    for row in listed:
        yield [_hidden(name, value) for name, value in zip(columns, row, strict=True)]


def _hidden(name: str, value: Any, *, is_strict: bool = False) -> Any:
    """Return a copy of a JSON value in which user data, such as TiKV keys, is replaced by `?`.

    `name` is the name of the JSON field that holds `value`. It determines whether a string is
    hidden entirely, kept as it is, or searched for keys and table names.
    """
    if name == "row_ranges":
        return []
    if isinstance(value, str):
        if name in (_SECRET_FIELDS if is_strict else _USER_FIELDS):
            return MARK if value else value
        if name in _PLAIN_FIELDS:
            return value
        return _replaced(_SECRET_DATA if is_strict else _USER_DATA, value)
    if isinstance(value, dict):
        return {inner: _hidden(inner, each, is_strict=is_strict) for inner, each in value.items()}
    if isinstance(value, list | tuple):
        return [_hidden(name, each, is_strict=is_strict) for each in value]
    return value


def _replaced(patterns: tuple[str, ...], message: str) -> str:
    message = redacted(message)
    for pattern in _compiled(patterns):
        message = pattern.sub(_marked, message)
    return message


def _marked(found: re.Match[str]) -> str:
    return f"{found[1]}{MARK}"


@functools.cache
def _compiled(patterns: tuple[str, ...]) -> list[re.Pattern[str]]:
    return [re.compile(pattern) for pattern in patterns]
