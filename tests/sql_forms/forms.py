"""Reduces SQL statements to their forms, and keeps the list of examples that TiDB has accepted.

Commas, parentheses and words such as AND divide a statement into phrases. A form is one phrase
with the statement's first word and the dividers on both sides, with `_` for each of the user's
names and `?` for each literal. So the number of rows, columns and conditions does not matter, but
every keyword does.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path

ACCEPTED = Path(__file__).with_name("accepted.jsonl")

NAME = r"`[^`]*(?:``[^`]*)*`"
_STRING = r"'[^'\\]*(?:(?:\\.|'')[^'\\]*)*'"
_NUMBER = r"-?\b(?:0x[0-9a-fA-F]+|\d+(?:\.\d+)?(?:[eE][-+]?\d+)?)\b"
_DATA = re.compile(rf"({NAME}(?:\.{NAME})*)|(?:\b[xXbB])?{_STRING}|{_NUMBER}", re.DOTALL)
_STATEMENT = re.compile(
    rf"--\s[^\n]*|((?:{NAME}|{_STRING}|[^;\s])(?:{NAME}|{_STRING}|[^;])*)", re.S
)
_QUOTED = re.compile(f"{NAME}|{_STRING}", re.DOTALL)
_DIVIDER = re.compile(r"([(),]|<=>|\b(?:AND|OR|WHERE|WHEN|THEN|END)\b)")
_NULL_VALUE = re.compile(r"(=>? |, |\(|THEN )NULL\b")
# bkctl quotes the name of a system table only if it is the user's choice.
_SYSTEM_TABLE = re.compile(r"\b(?:FROM|INTO|UPDATE) mysql\.")
_ESCAPES = {"n": "\n", "r": "\r", "0": "\0", "Z": "\x1a"}


def statements_in(text: str) -> Iterator[str]:
    """Yield the statements of a script, and those that it prepares from whole string literals."""
    for statement in filter(None, map(str.strip, _STATEMENT.findall(text))):
        yield statement
        if statement.startswith(("SET @", "PREPARE ")) and "CONCAT(" not in statement:
            for quoted in _QUOTED.findall(statement):
                if re.match(r"'[A-Z]{2,}[ ']", quoted):
                    yield re.sub(r"\\(.)|'(')", _unescaped, quoted[1:-1], flags=re.DOTALL)


def _unescaped(escape: re.Match[str]) -> str:
    return escape[2] or _ESCAPES.get(escape[1], escape[1])


def forms_of(statement: str) -> frozenset[str]:
    """Return the forms of a statement's phrases."""
    skeleton = _DATA.sub(lambda found: "_" if found[1] else "?", statement)
    if _SYSTEM_TABLE.search(skeleton):
        skeleton = _DATA.sub(lambda found: found[1] or "?", statement)
    return _phrases(_NULL_VALUE.sub(r"\1?", skeleton))


@lru_cache(maxsize=64)
def _phrases(skeleton: str) -> frozenset[str]:
    verb = skeleton.split(maxsplit=1)[0]
    parts = ["", *_DIVIDER.split(skeleton), ";"]
    phrases = set(zip(parts[::2], parts[1::2], parts[2::2], strict=False))
    if skeleton.count("(") != skeleton.count(")"):
        phrases.add(("unbalanced parentheses",))
    return frozenset(f"{verb}: {' '.join(' '.join(each).split())}" for each in phrases)


def examples_of_new_forms(statements: Iterable[str], known: Iterable[str]) -> Iterator[str]:
    """Yield the shortest of `statements` for each form that the statements `known` lack."""
    covered = set().union(*map(forms_of, known))
    for each in sorted(statements, key=lambda statement: (len(statement), statement)):
        if not (forms := forms_of(each)) <= covered:
            covered |= forms
            yield each


def read_statements(path: Path) -> list[str]:
    """Return the statements in a file that has one JSON string per line."""
    with path.open() as lines:
        return [*map(json.loads, lines)]


def as_line(statement: str) -> str:
    """Return the line that stands for a statement in such a file."""
    return json.dumps(statement) + "\n"
