"""Which store counts for which keys, for workers that have to look a key up: a file of lines.

    start key, end key (raw user keys, hexadecimal; an empty end is infinity), the view's number

Sorted by the start key, without overlaps. It is as large as the plan, and so not in the task.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from pathlib import Path

from bkctl.regions.plan import BackupRange

NAME = "routes"

_Route = tuple[bytes, bytes, int]


def encode_routes(ranges: Iterable[BackupRange]) -> Iterator[bytes]:
    """The lines of the file for a plan's ranges."""
    for start, end, view in _sorted(ranges):
        yield f"{start.hex()},{end.hex()},{view}\n".encode("ascii")


def _sorted(ranges: Iterable[BackupRange]) -> list[_Route]:
    return sorted((brange.raw_start_key, brange.raw_end_key, brange.view) for brange in ranges)


class Routes:
    """Such a file's lines."""

    def __init__(self, routes: Iterable[_Route]) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        self._views: list[int] = []
        for start, end, view in routes:
            self._starts.append(start)
            self._ends.append(end)
            self._views.append(view)

    @classmethod
    def of(cls, ranges: Iterable[BackupRange]) -> Routes:
        """Those of a plan's ranges."""
        return cls(_sorted(ranges))

    @classmethod
    def read(cls, path: Path) -> Routes:
        """Those of a file."""
        with path.open(encoding="ascii") as file:
            lines = (line.split(",") for line in file)
            return cls((bytes.fromhex(s), bytes.fromhex(e), int(view)) for s, e, view in lines)

    def view_of(self, raw_key: bytes) -> int | None:
        """The number of the view to look a key up in; None if no range has it."""
        number = bisect_right(self._starts, raw_key) - 1
        if number < 0 or (self._ends[number] and raw_key >= self._ends[number]):
            return None
        return self._views[number]
