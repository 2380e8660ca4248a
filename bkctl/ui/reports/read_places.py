"""Show on which machines a command with --topology has read a backup."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from bkctl.ui.terminal.human import format_count

if TYPE_CHECKING:
    from bkctl.remote.read_place import ReadPlace

_MAX_SHOWN = 6


def read_place_fields(place: ReadPlace | None) -> dict[str, object]:
    """Return the JSON fields that say which machines read a backup; {} if `place` is None."""
    if place is None:
        return {}
    return {
        "through": "hosts" if place.hosts else "this_machine",
        "hosts": list(place.hosts),
        "through_reason": place.reason,
    }


def read_place_lines(place: ReadPlace | None) -> Iterator[str]:
    """Yield report lines on which hosts read the backup, and why this machine did, if it did."""
    if place is not None and place.hosts:
        names = ", ".join(place.hosts[:_MAX_SHOWN])
        more = " and others" if place.hosts[_MAX_SHOWN:] else ""
        yield f"read on {format_count(len(place.hosts), 'host')}: {names}{more}"
    if place is not None and place.reason:
        yield f"{'also ' if place.hosts else ''}read on this machine, because {place.reason}"


def route_line(place: ReadPlace) -> str:
    """Return a report line on whether the cluster's hosts or this machine load the backup."""
    way = format_count(len(place.hosts), "host") if place.hosts else "this machine"
    also = ", and this machine" if place.hosts and place.reason else ""
    return f"through {way}{also}" + (f", because {place.reason}" if place.reason else "")
