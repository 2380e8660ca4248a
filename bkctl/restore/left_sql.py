"""Describes the SQL that a restore leaves to the user, and writes it as a script."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import IntEnum, auto

from msgspec import Struct

from bkctl.tidb.schema.repair_statements import printable_statements
from bkctl.user_data import unmarked

# The client's character set and the server's SQL mode must not change a name or a string.
_SESSION = (
    "SET NAMES utf8mb4;\nSET SESSION sql_mode = REPLACE(@@sql_mode, 'NO_BACKSLASH_ESCAPES', '');\n"
)


class Phase(IntEnum):
    """The parts of the script, in order. A client stops at an error, so urgent ones come first."""

    REPAIR = auto()
    ROWS = auto()
    TTL = auto()
    SETTINGS = auto()
    STATISTICS = auto()
    CACHE = auto()
    """TiDB alters no cached table."""
    CLEANUP = auto()


class LeftSql(Struct, frozen=True):
    """Statements that the user has to run, in order, and a `comment` to write above them.

    `is_deferred` comments them out, because TiDB would reject them now, or because the user must
    decide first. The `comment` then says when to run them.
    """

    phase: Phase
    statements: tuple[str, ...]
    comment: str = ""
    is_deferred: bool = False


def script_lines(parts: Iterable[LeftSql]) -> Iterator[str]:
    """Yield each comment and statement as one line, whatever characters its names have."""
    for part in sorted(parts, key=lambda each: each.phase):
        if part.comment and part.statements:
            text = unmarked(part.comment)
            yield "-- " + "".join(each if each.isprintable() else " " for each in text)
        for statement in part.statements:
            for line in printable_statements(unmarked(statement).removesuffix(";")):
                yield f"{'-- ' * part.is_deferred}{line};"


def write_script(parts: Iterable[LeftSql]) -> str:
    """Return the text of a file that the `mysql` client can run, or "" if nothing is left."""
    text = "".join(f"{line}\n" for line in script_lines(parts))
    return text if text.isascii() and "\\" not in text else _SESSION + text
