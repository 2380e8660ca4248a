"""Render one backup as an HTML page: its backup chain, its contents and its run statistics."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from bkctl.codec.text.size import format_size
from bkctl.keys import KeyRange
from bkctl.ui.pages import html
from bkctl.ui.pages.html import Bar, BarSpan, ChartColumn
from bkctl.ui.pages.timeline import Timeline
from bkctl.ui.reports.backups import backup_properties, format_key_range
from bkctl.ui.reports.lost_rows import damage_lines
from bkctl.ui.terminal.human import format_count, format_duration
from bkctl.ui.terminal.keys import name_keys

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.report_throughput import Pace, SlowRange
    from bkctl.repository.catalog.entries.file_stats import FileTotals
    from bkctl.repository.read.details import BackupDetails

_MAX_LISTED = 20
_MAX_COLUMNS = 120
_LEAST_COLUMNS = 4
_MINUTE = 60
_NO_PACE = (
    "No throughput data: this backup was created by another version or tool, or by several "
    "machines."
)


def backup_page(details: BackupDetails, url: str, now: float) -> str:
    """Return an HTML page that describes one backup: its chain, contents and throughput.

    `url` is the URL of the repository that holds the backup. `now` is the current time in Unix
    seconds.
    """
    families = [(each.cf, "", each.totals) for each in details.families]
    return html.page(
        details.summary.name,
        f"in {url}",
        [
            html.figures(_figures(details)),
            html.section("Errors", html.lines(_describe_problems(details)), look="bad"),
            html.section("Backup chain, in restore order", _chain(details)),
            html.section("Throughput", *_speed(details)),
            html.section("By column family", html.bars(_shares(families))),
            html.section("By Region, largest first", *_regions(details)),
            html.section("Details", html.facts(backup_properties(details, now))),
        ],
        now,
        state=details.summary.shown_state,
    )


def _figures(details: BackupDetails) -> Iterator[tuple[str, str]]:
    facts, report = details.summary.facts, details.report
    yield format_size(facts.total_bytes), "keys and values"
    yield format_size(facts.size), "stored"
    yield format_count(facts.total_kvs), "records"
    yield format_count(facts.files), "files"
    if report is not None and report.seconds > 0:
        yield _seconds(report.seconds), "duration"


def _describe_problems(details: BackupDetails) -> Iterator[str]:
    report = details.report
    if details.summary.remark:
        yield details.summary.remark
    if report is None:
        return
    problems = [
        *(
            f"region {each.region_id}: {each.kind}: {name_keys(each.message)}"
            for each in report.errors
        ),
        *(f"no region covered {format_key_range(gap)}" for gap in report.gaps),
        *damage_lines(report.lost, report.uncertain),
    ]
    yield from problems[:_MAX_LISTED]
    if len(problems) > _MAX_LISTED:
        yield f"and {format_count(len(problems) - _MAX_LISTED)} more (see --json)"


def _chain(details: BackupDetails) -> str:
    if len(details.chain) < 2:
        return ""
    time = Timeline(details.chain)
    return html.bars(map(time.bar, details.chain), time.axis())


def _speed(details: BackupDetails) -> Iterator[str]:
    """Yield the HTML for a backup's throughput chart and for its slowest key ranges."""
    pace = details.report.pace if details.report is not None else None
    if pace is None:
        if details.summary.is_complete:
            yield html.lines([_NO_PACE], "dim")
        return
    yield _rates(pace)
    if pace.slowest:
        yield "<h3>The slowest ranges</h3>\n"
        most = pace.slowest[0].seconds or 1.0
        yield html.bars(_slow(each, most) for each in pace.slowest[:_MAX_LISTED])
        yield html.legend([("", "reading"), ("pale", "storing, while the next range is read")])


def _rates(pace: Pace) -> str:
    """Return an HTML chart of the bytes per second that a backup read over its duration.

    Returns "" if the backup finished too quickly for a useful chart.
    """
    joined = -(-len(pace.plain_bytes) // _MAX_COLUMNS)
    starts = range(0, len(pace.plain_bytes), joined or 1)
    step = pace.step * joined
    if len(starts) < _LEAST_COLUMNS or not step:
        return ""
    rates = [sum(pace.plain_bytes[start : start + joined]) / step for start in starts]
    most = max(rates) or 1.0
    columns = [
        ChartColumn(rate / most, f"{_seconds(place * step)}: {format_size(rate)}/s")
        for place, rate in enumerate(rates)
    ]
    return html.columns(
        columns, f"up to {format_size(most)}/s", ["0s", _seconds(len(rates) * step)]
    )


def _slow(slow: SlowRange, most: float) -> Bar:
    scan, end = slow.took.scan / most, slow.seconds / most
    others = f" and {format_count(slow.regions - 1, 'neighbour')}" if slow.regions > 1 else ""
    return Bar(
        f"region {slow.region_id}{others}",
        format_key_range(KeyRange(slow.start_key, slow.end_key)),
        (BarSpan(0.0, scan), BarSpan(scan, end, "pale")),
        _seconds(slow.seconds),
        format_size(slow.total_bytes),
    )


def _regions(details: BackupDetails) -> Iterator[str]:
    largest = sorted(details.regions, key=lambda region: -region.totals.size)
    listed, rest = largest[:_MAX_LISTED], largest[_MAX_LISTED:]
    yield html.bars(
        _shares(
            [
                (f"region {each.region_id}", format_key_range(each.keys), each.totals)
                for each in listed
            ]
        )
    )
    if rest:
        size = format_size(sum(region.totals.size for region in rest))
        yield html.lines([f"and {format_count(len(rest), 'smaller region')}, {size}"], "dim")


def _shares(groups: Sequence[tuple[str, str, FileTotals]]) -> Iterator[Bar]:
    """Yield one bar per column family or Region, for a chart of how much space each takes.

    Each entry of `groups` is a tuple: the bar's label, the small text below the label, and the
    totals (size and record count) of that column family or Region in the backup.
    """
    most = max((totals.size for _, _, totals in groups), default=0) or 1
    for name, note, totals in groups:
        spans = (BarSpan(0.0, totals.size / most),)
        count = format_count(totals.total_kvs, "record")
        yield Bar(name, note, spans, format_size(totals.size), count)


def _seconds(seconds: float) -> str:
    """Format a duration, to a tenth of a second if it is under a minute."""
    return f"{seconds:.1f}s" if seconds < _MINUTE else format_duration(seconds)
