"""Print small text tables in which each row can have notes below it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from msgspec import Struct, structs

from bkctl.ui.terminal.redaction import shown

if TYPE_CHECKING:
    from bkctl.ui.terminal.output import Page

_SPACE = "  "
_LEFT = ("backup", "state", "kind", "br", "cf", "keys from", "keys to", "file", "tags")


class Row(Struct, frozen=True):
    """One row of a text table: its cells, and any remarks (`below`) to print dimmed under it."""

    cells: tuple[str, ...]
    below: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        # Render the cells now, so that column widths match the printed text.
        structs.force_setattr(self, "cells", tuple(map(shown, self.cells)))


def print_rows(page: Page, header: tuple[str, ...], rows: Sequence[Row]) -> None:
    """Print a text table with the column headings `header`; each column fits its widest cell."""
    widths = [
        max(map(len, column)) for column in zip(header, *(row.cells for row in rows), strict=True)
    ]
    page.line(page.bold(_line(header, header, widths)))
    for row in rows:
        page.line(_line(header, row.cells, widths))
        for text in row.below:
            page.line(page.dim(text))


def _line(header: tuple[str, ...], cells: tuple[str, ...], widths: Sequence[int]) -> str:
    padded = (
        cell.ljust(width) if name in _LEFT else cell.rjust(width)
        for name, cell, width in zip(header, cells, widths, strict=True)
    )
    return _SPACE.join(padded).rstrip()
