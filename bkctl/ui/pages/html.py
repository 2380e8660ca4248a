"""Build the HTML elements of report pages: text, statistics, bars and column charts.

All text is escaped by `text`, because names, keys and messages are untrusted. Pages contain no
scripts, and their Content Security Policy forbids external resources. The layout adapts to the
screen's width, and the colours follow the reader's light or dark preference.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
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
    """A coloured segment of one bar in an HTML bar chart.

    start, end  the segment's edges as fractions of the chart's width; equal values draw a dot
    look        a CSS class: `pale` for secondary information, `bad` for errors, or empty
    """

    start: float
    end: float
    look: str = ""


class Bar(Struct, frozen=True):
    """One row of an HTML bar chart.

    label       the text to the left of the bar
    note        smaller text below the label
    spans       the bar's coloured segments
    value       the text to the right of the bar
    value_note  smaller text below the value
    depth       the label's indentation level
    """

    label: str
    note: str
    spans: tuple[BarSpan, ...]
    value: str
    value_note: str = ""
    depth: int = 0


class ChartColumn(Struct, frozen=True):
    """One vertical bar of an HTML column chart.

    height  a fraction of the chart's height, from 0 to 1
    title   the tooltip text
    look    a CSS class that selects the colour, or empty for the default
    """

    height: float
    title: str
    look: str = ""


def text(content: str) -> str:
    """Escape text for HTML content or attributes, redacting user data if --redact is on."""
    return escape(printable(redacted(content)))


def page(title: str, subtitle: str, body: Iterable[str], now: float, state: str = "") -> str:
    """Return a complete HTML document around `body`, which must already be HTML.

    `state` is a backup's state, shown next to the title. `now` is the page's creation time in Unix
    seconds.
    """
    style = Path(__file__).with_name("style.css").read_text("utf-8")
    badge = f' <span class="state {text(state)}">{text(state)}</span>' if state else ""
    return "".join(
        [
            f"{_HEAD}<title>{text(title)}</title>\n<style>\n{style}</style></head><body>\n",
            f'<h1>{text(title)}{badge}</h1><p class="dim">{text(subtitle)}</p>\n',
            *body,
            f"<footer>bkctl {__version__}, {to_minute(datetime.fromtimestamp(now, UTC))}. "
            "All times are in UTC.</footer></body></html>\n",
        ]
    )


def to_minute(moment: datetime) -> str:
    """Format a time for an HTML page as `YYYY-MM-DD HH:MM`; the page's footer states the zone."""
    return f"{moment:%Y-%m-%d %H:%M}"


def section(title: str, *parts: str, look: str = "") -> str:
    """Return an HTML section with the heading `title`, or "" if the section has no content."""
    inner = "".join(parts)
    return f'<section class="{look}"><h2>{text(title)}</h2>\n{inner}</section>\n' if inner else ""


def figures(items: Iterable[tuple[str, str]]) -> str:
    """Return the HTML for the page's headline statistics, given as (value, label) pairs."""
    cells = (f"<div><b>{text(value)}</b><span>{text(name)}</span></div>" for value, name in items)
    return f'<div class="figures">{"".join(cells)}</div>\n'


def facts(items: Iterable[tuple[str, str]]) -> str:
    """Return an HTML definition list of (name, value) pairs, or "" if there are none."""
    lines = "".join(f"<dt>{text(name)}</dt><dd>{text(value)}</dd>\n" for name, value in items)
    return f"<dl>{lines}</dl>\n" if lines else ""


def lines(paragraphs: Iterable[str], look: str = "") -> str:
    """Return one HTML `<p>` element for each text in `paragraphs`, with the CSS class `look`."""
    return "".join(f'<p class="{look}">{text(line)}</p>\n' for line in paragraphs)


def legend(items: Iterable[tuple[str, str]]) -> str:
    """Return the HTML for a chart's legend, given as (CSS class, meaning) pairs."""
    parts = (f'<span><i class="{look}"></i>{text(meaning)}</span>' for look, meaning in items)
    return f'<p class="legend">{"".join(parts)}</p>\n'


def bars(rows: Iterable[Bar], axis: Sequence[str] = ()) -> str:
    """Return the HTML of a horizontal bar chart, or "" if there are no rows.

    `axis` holds the labels that are spread from left to right above the bars.
    """
    ends = "".join(f"<span>{text(end)}</span>" for end in axis)
    above = f'<div class="bar axis"><b></b><div>{ends}</div><b></b></div>\n' if axis else ""
    inner = "".join(map(_bar, rows))
    return f'<div class="{"timed" if axis else ""}">{above}{inner}</div>\n' if inner else ""


def _bar(bar: Bar) -> str:
    steps = min(bar.depth, _MAX_STEPS_IN)
    moved = f' style="--steps:{steps}"' if steps else ""
    return (
        f'<div class="bar"><div{moved}>{text(bar.label)}{_note(bar.note)}</div>'
        f'<div class="track">{"".join(map(_span, bar.spans))}</div>'
        f"<div>{text(bar.value)}{_note(bar.value_note)}</div></div>\n"
    )


def _note(note: str) -> str:
    return f"<small>{text(note)}</small>" if note else ""


def _span(span: BarSpan) -> str:
    start, end = (min(max(place, 0.0), 1.0) * 100 for place in (span.start, span.end))
    if start == end:
        return f'<i class="dot {span.look}" style="left:{start:.2f}%"></i>'
    return f'<i class="{span.look}" style="left:{start:.2f}%;width:{end - start:.2f}%"></i>'


def columns(series: Sequence[ChartColumn], most: str, ends: Sequence[str]) -> str:
    """Return the HTML of a column chart.

    `most` is the label for the top of the vertical axis. `ends` holds the labels for the left and
    right ends of the horizontal axis.
    """
    drawn = "".join(
        f'<rect x="{place + 0.1:.1f}" y="{100 - column.height * 100:.2f}" width="0.8" '
        f'height="{column.height * 100:.2f}" class="{column.look}">'
        f"<title>{text(column.title)}</title></rect>"
        for place, column in enumerate(series)
    )
    below = "".join(f"<span>{text(end)}</span>" for end in ends)
    return (
        f'<div class="columns"><span>{text(most)}</span>'
        f'<svg viewBox="0 0 {len(series)} 100" preserveAspectRatio="none">{drawn}</svg></div>\n'
        f'<div class="ends">{below}</div>\n'
    )
