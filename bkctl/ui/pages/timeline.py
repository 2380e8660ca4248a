"""Place backups on a timeline according to their start and end timestamps."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import compose, physical_ms, to_datetime
from bkctl.repository.catalog.entries.summary import BackupState
from bkctl.ui.pages.html import Bar, BarSpan, to_minute
from bkctl.ui.terminal.human import format_count

if TYPE_CHECKING:
    from bkctl.repository.catalog.entries.summary import BackupSummary

_QUARTERS = 4
_DAY_MS = 86_400_000
_YEAR = len("2026-")


class Timeline:
    """A time axis from the earliest to the latest timestamp of a set of backups."""

    def __init__(self, backups: Sequence[BackupSummary]) -> None:
        facts = [backup.facts for backup in backups if backup.is_complete]
        times = [physical_ms(ts) for each in facts for ts in (each.start_ts, each.end_ts) if ts]
        self._first, self._last = min(times, default=0), max(times, default=0)

    def axis(self) -> list[str]:
        """Return five evenly spaced date labels for the timeline, or none if it has zero length."""
        span = self._last - self._first
        if not span:
            return []
        form = "%b %Y" if span > 300 * _DAY_MS else "%d %b" if span > 4 * _DAY_MS else "%d %b %H:%M"
        quarters = (self._first + span * part // _QUARTERS for part in range(_QUARTERS + 1))
        return [f"{to_datetime(compose(moment)):{form}}" for moment in quarters]

    def bar(self, backup: BackupSummary, notes: Iterable[str] = (), depth: int = 0) -> Bar:
        """Return the timeline row for a backup: a bar from its start timestamp to its end
        timestamp.

        A full backup has no start timestamp, so it is drawn as a dot.
        """
        facts = backup.facts
        end = self._place(facts.end_ts)
        start = self._place(facts.start_ts) if facts.start_ts else end
        look = {BackupState.COMPLETE: "", BackupState.DAMAGED: "bad"}.get(backup.state, "pale")
        return Bar(
            backup.name,
            " · ".join([part for part in (format_time_range(backup), *notes) if part]),
            (BarSpan(start, end, look),) if facts.end_ts else (),
            format_size(facts.size) if facts.files else backup.shown_state,
            format_count(facts.total_kvs, "record") if facts.files else "",
            depth,
        )

    def _place(self, ts: int | None) -> float:
        span = self._last - self._first
        return (physical_ms(ts or 0) - self._first) / span if span else 0.0


def format_time_range(backup: BackupSummary) -> str:
    """Format the time range that a backup covers, to the minute.

    A backup without timestamps is described only by its kind, such as `full`.
    """
    facts = backup.facts
    if not facts.end_ts:
        return facts.kind
    end = to_minute(to_datetime(facts.end_ts))
    if not facts.start_ts:
        return f"{facts.kind}, {end}"
    since = to_minute(to_datetime(facts.start_ts))
    return f"{since} to {end[_YEAR:] if since[:_YEAR] == end[:_YEAR] else end}"


def format_end_date(backup: BackupSummary) -> str:
    """Format the date of a backup's end timestamp, or return "" if it has none."""
    end_ts = backup.facts.end_ts
    return f"{to_datetime(end_ts):%d %b %Y}" if end_ts else ""
