"""What `--redact` takes out of all that people and logs get: keys, and names of tables.

Both are data of users. Each is shown as `?`, as TiDB does with `redact-info-log`. Messages come
from everywhere, from other machines and from reports of earlier runs, too; so they are looked
through where they are shown. In them a key is upper-case hexadecimal; one of decimal digits
alone is told from a number by the words before it. What is stored stays exact.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

_T = TypeVar("_T")

MARK = "?"
_USER_FIELDS = frozenset({"start_key", "end_key", "key", "primary", "tables", "databases"})
# These have no keys in them, but may look like one.
_PLAIN_FIELDS = frozenset({"name", "base", "storage", "host"})

_HEX = r"\b(?:[0-9A-F]{2})+\b…?"
_QUOTED = r"""(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
# Each with the words that stay, and what becomes a mark behind them; one after the other.
_USER_DATA = (
    rf"(\[){_HEX}(?=, (?:{_HEX})?\))",
    rf"(\[\??, ){_HEX}(?=\))",
    rf"""((?:key|keys|primary|value of|order at|near)"?[ :=]+"?){_HEX}""",
    rf"(keys \? to ){_HEX}",
    rf"(){_HEX}(?= is no )",
    # Whatever has a letter, or more digits than any number.
    rf"()(?<![\w.-])(?=[0-9]*[A-F]|[0-9]{{21}}){_HEX}(?![\w-])",
    rf"()\bb{_QUOTED}",
    rf"(-key: )(?:{_QUOTED}|\S+)(?= is no )",
    rf"(take one of them, ){_QUOTED}",
    rf"(--filter ){_QUOTED}(?:: {_QUOTED})?",
    r"(--filter ).+?(?=: no table fits)",
    r"(\btables that fit |\bnot here as a whole: )[^;]+",
    r"(\btable )\S+\.\S+(?=: )",
    r"(\brun: ALTER TABLE ).+",
    r"()`(?:[^`]|``)+`",
)


class _Current:
    """Whether users' data is hidden in this process."""

    is_on = False


def use(wanted: bool) -> None:
    """Hide users' data from here on, or show it."""
    _Current.is_on = wanted


def is_on() -> bool:
    """Whether users' data is hidden."""
    return _Current.is_on


def text(message: str) -> str:
    """A message without users' data, if that is hidden."""
    if _Current.is_on:
        for pattern in _patterns():
            message = pattern.sub(_marked, message)
    return message


def key_in_hex(raw_key: bytes) -> str:
    """A key in upper-case hexadecimal, or the mark; an empty one, which is no data, is empty."""
    return MARK if _Current.is_on and raw_key else raw_key.hex().upper()


def names(listed: Sequence[str]) -> Sequence[str]:
    """Names of tables, or as many marks."""
    return [MARK] * len(listed) if _Current.is_on else listed


def document(value: _T) -> _T:
    """A JSON document without users' data, if that is hidden."""
    return _hidden("", value) if _Current.is_on else value


def rows(columns: Sequence[str], listed: Iterable[Sequence[_T]]) -> Iterable[Sequence[_T]]:
    """Rows of columns of these names without users' data, if that is hidden."""
    return _hidden_rows(columns, listed) if _Current.is_on else listed


def _hidden_rows(
    columns: Sequence[str], listed: Iterable[Sequence[Any]]
) -> Iterator[Sequence[Any]]:
    for row in listed:
        yield [_hidden(name, value) for name, value in zip(columns, row, strict=True)]


def _hidden(name: str, value: Any) -> Any:
    """What a field of this name may show of its value."""
    if isinstance(value, str):
        if name in _USER_FIELDS:
            return MARK if value else value
        return value if name in _PLAIN_FIELDS else text(value)
    if isinstance(value, dict):
        return {inner: _hidden(inner, each) for inner, each in value.items()}
    if isinstance(value, list | tuple):
        return [_hidden(name, each) for each in value]
    return value


def _marked(found: re.Match[str]) -> str:
    return f"{found[1]}{MARK}"


@functools.cache
def _patterns() -> list[re.Pattern[str]]:
    return [re.compile(pattern) for pattern in _USER_DATA]
