"""What pages are made of, as HTML: texts, figures, bars and columns.

All text goes through `text`: names, keys and messages come from anywhere. There is no script, and
the page's own policy forbids whatever is not in it. The browser lays all out, for a telephone as
for a wide screen; colours follow the reader's choice of light or dark.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime, timezone
from html import escape
from pathlib import Path

from msgspec import Struct

from bkctl import __version__
from bkctl.ui.terminal.printable import printable
from bkctl.ui.terminal.redaction import text as redacted

_HEAD = """<!DOCTYPE html>
<html lang="en"><head><meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
"""
_MAX_STEPS_IN = 8


class BarSpan(Struct, frozen=True):
    """A part of a bar from `start` to `end`, both of 0 to 1; a dot where both are the same.

    `look` is a class of the style: `pale` beside what matters, `bad`, or nothing.
    """

    start: float
    end: float
    look: str = ""


class Bar(Struct, frozen=True):
    """A line with a bar: a label, moved in by `depth` steps, a value, and a note below each."""

    label: str
    note: str
    spans: tuple[BarSpan, ...]
    value: str
    value_note: str = ""
    depth: int = 0


class ChartColumn(Struct, frozen=True):
    """A column of a chart, `height` being of 0 to 1; `title` is told where the mouse rests."""

    height: float
    title: str
    look: str = ""


def text(told: str) -> str:
    """Text as it may stand between tags and in attributes, users' data hidden if that is asked."""
    return escape(printable(redacted(told)))


def page(title: str, subtitle: str, body: Iterable[str], now: float, state: str = "") -> str:
    """A whole page; what `body` has is HTML already. `state` is a backup's, beside the title.

    `now` is when it is made, in unix seconds.
    """
    style = Path(__file__).with_name("style.css").read_text("utf-8")
    badge = f' <span class="state {text(state)}">{text(state)}</span>' if state else ""
    return "".join(
        [
            f"{_HEAD}<title>{text(title)}</title>\n<style>\n{style}</style></head><body>\n",
            f'<h1>{text(title)}{badge}</h1><p class="dim">{text(subtitle)}</p>\n',
            *body,
            f"<footer>bkctl {__version__}, {to_minute(datetime.fromtimestamp(now, timezone.utc))}. "
            "All times are in UTC.</footer></body></html>\n",
        ]
    )


def to_minute(moment: datetime) -> str:
    """A moment for people; the page says of which zone its times are."""
    return f"{moment:%Y-%m-%d %H:%M}"


def section(title: str, *parts: str, look: str = "") -> str:
    """Parts under a heading; nothing without any."""
    inner = "".join(parts)
    return f'<section class="{look}"><h2>{text(title)}</h2>\n{inner}</section>\n' if inner else ""


def figures(told: Iterable[tuple[str, str]]) -> str:
    """What matters most, large: a value, and what it is."""
    cells = (f"<div><b>{text(value)}</b><span>{text(name)}</span></div>" for value, name in told)
    return f'<div class="figures">{"".join(cells)}</div>\n'


def facts(told: Iterable[tuple[str, str]]) -> str:
    """Names with what is to be said of each."""
    lines = "".join(f"<dt>{text(name)}</dt><dd>{text(value)}</dd>\n" for name, value in told)
    return f"<dl>{lines}</dl>\n" if lines else ""


def lines(told: Iterable[str], look: str = "") -> str:
    """A paragraph for each."""
    return "".join(f'<p class="{look}">{text(line)}</p>\n' for line in told)


def legend(told: Iterable[tuple[str, str]]) -> str:
    """What the looks of bars mean: a look, and its meaning."""
    parts = (f'<span><i class="{look}"></i>{text(meaning)}</span>' for look, meaning in told)
    return f'<p class="legend">{"".join(parts)}</p>\n'


def bars(shown: Iterable[Bar], axis: Sequence[str] = ()) -> str:
    """Lines with a bar each; `axis` is told above them, from the left end to the right one."""
    ends = "".join(f"<span>{text(end)}</span>" for end in axis)
    above = f'<div class="bar axis"><b></b><div>{ends}</div><b></b></div>\n' if axis else ""
    inner = "".join(map(_bar, shown))
    return f'<div class="{"timed" if axis else ""}">{above}{inner}</div>\n' if inner else ""


def _bar(bar: Bar) -> str:
    steps = min(bar.depth, _MAX_STEPS_IN)
    moved = f' style="--steps:{steps}"' if steps else ""
    return (
        f'<div class="bar"><div{moved}>{text(bar.label)}{_note(bar.note)}</div>'
        f'<div class="track">{"".join(map(_span, bar.spans))}</div>'
        f"<div>{text(bar.value)}{_note(bar.value_note)}</div></div>\n"
    )


def _note(told: str) -> str:
    return f"<small>{text(told)}</small>" if told else ""


def _span(span: BarSpan) -> str:
    start, end = (min(max(place, 0.0), 1.0) * 100 for place in (span.start, span.end))
    if start == end:
        return f'<i class="dot {span.look}" style="left:{start:.2f}%"></i>'
    return f'<i class="{span.look}" style="left:{start:.2f}%;width:{end - start:.2f}%"></i>'


def columns(shown: Sequence[ChartColumn], most: str, ends: Sequence[str]) -> str:
    """Columns side by side; `most` is what the highest stands for, `ends` stand below."""
    drawn = "".join(
        f'<rect x="{place + 0.1:.1f}" y="{100 - column.height * 100:.2f}" width="0.8" '
        f'height="{column.height * 100:.2f}" class="{column.look}">'
        f"<title>{text(column.title)}</title></rect>"
        for place, column in enumerate(shown)
    )
    below = "".join(f"<span>{text(end)}</span>" for end in ends)
    return (
        f'<div class="columns"><span>{text(most)}</span>'
        f'<svg viewBox="0 0 {len(shown)} 100" preserveAspectRatio="none">{drawn}</svg></div>\n'
        f'<div class="ends">{below}</div>\n'
    )
