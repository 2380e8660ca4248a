"""Lay out text tables in columns, showing each key on two lines (readable and hexadecimal).

A general table library is not used, because it takes minutes for the tens of thousands of rows in a
large store's plan.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import repeat, zip_longest

from bkctl.keys import KeyRange
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal.keys import describe_key, shorten_middle
from bkctl.ui.terminal.output import Page

MIN_KEY_WIDTH = 12
_SPACE = "  "


class TextColumn:
    """A column of a text table, whose cells are all padded to the same width.

    name     the column's heading
    lines    the text of each cell
    below    an optional second, dimmed line for each cell
    is_left  whether the text is aligned left instead of right
    """

    def __init__(
        self, name: str, lines: list[str], *, below: list[str] | None = None, is_left: bool = False
    ) -> None:
        lines = list(map(redaction.text, lines))  # Marks have no width.
        self.name, self._lines, self._below = name, lines, below
        self.width = max(len(name), *map(len, lines), *map(len, below or [""]))
        self._justify = str.ljust if is_left else str.rjust

    def head(self) -> str:
        """Return the heading of this text table column, padded to the column's width."""
        return self._justify(self.name, self.width)

    def lines(self) -> Iterable[str]:
        """Return the first line of each cell in this text table column, padded to its width."""
        justify, width = self._justify, self.width
        return [justify(line, width) for line in self._lines]

    def lines_below(self) -> Iterable[str]:
        """Return the optional second line of each cell in this text table column, padded.

        If the cells have only one line, the result has a string of spaces for each cell.
        """
        if self._below is None:
            return repeat(" " * self.width, len(self._lines))
        justify, width = self._justify, self.width
        return [justify(line, width) for line in self._below]


def print_columns(
    page: Page, columns: list[TextColumn], notes: Sequence[str] = (), *, has_head: bool = True
) -> None:
    """Print a text table, with the column headings if `has_head` is true.

    `notes` holds an optional remark for each row, which is printed on its own line below the row.
    """
    wide = sum(column.width + len(_SPACE) for column in columns) - len(_SPACE)
    space = _SPACE if wide <= page.width else " "
    if has_head:
        page.line(page.bold(space.join(column.head() for column in columns).rstrip()))
    lines = zip(*(column.lines() for column in columns), strict=True)
    lines_below = zip(*(column.lines_below() for column in columns), strict=True)
    for line, below, note in zip_longest(lines, lines_below, notes, fillvalue=""):
        page.line(space.join(line).rstrip())
        if second_line := space.join(below).rstrip():
            page.line(page.dim(second_line))
        if note:
            page.line(f"{_SPACE}{note}")


def with_key_columns(
    page: Page,
    before: Sequence[TextColumn],
    keys: Sequence[KeyRange],
    after: Sequence[TextColumn] = (),
    above: Sequence[TextColumn] = (),
) -> list[TextColumn]:
    """Return the columns `before` and `after`, with "start key" and "end key" between them.

    The keys share the width that the other columns leave free, but get at least MIN_KEY_WIDTH each.
    No column is narrower than in `above`, the previous batch of the same table.
    """
    least = {column.name: column.width for column in above}

    def widened(column: TextColumn) -> TextColumn:
        column.width = max(column.width, least.get(column.name, 0))
        return column

    taken = sum(widened(column).width + len(_SPACE) for column in (*before, *after))
    width = max(MIN_KEY_WIDTH, (page.width - taken - len(_SPACE)) // 2)
    # Most keys occur twice, as the end of one range and the start of the next.
    known: dict[bytes, tuple[str, str]] = {}
    starts, ends = [entry.start_key for entry in keys], [entry.end_key for entry in keys]
    return [
        *before,
        widened(_key_column("start key", starts, "(start)", width, known)),
        widened(_key_column("end key", ends, "(end)", width, known)),
        *after,
    ]


def _key_column(
    name: str,
    raw_keys: list[bytes],
    when_empty: str,
    width: int,
    known: dict[bytes, tuple[str, str]],
) -> TextColumn:
    """Build a table column of keys that is at most `width` characters wide.

    Each key is shown in readable form and, unless the output is redacted, also in hexadecimal.
    """
    lines, below = [], []
    for raw_key in raw_keys:
        both = known.get(raw_key)
        if both is None:
            both = known[raw_key] = (
                shorten_middle(redaction.text(describe_key(raw_key)), width),
                "" if redaction.is_on() else shorten_middle(raw_key.hex().upper(), width),
            )
        lines.append(both[0] if raw_key else when_empty)
        below.append(both[1])
    return TextColumn(name, lines, below=below, is_left=True)
