"""Map keys to the store with their selected replica, in a file that workers use for lookups.

Each line has a start key, an end key and a store index. Keys are raw user keys in hexadecimal; an
empty end key means infinity.

The lines are sorted by start key and do not overlap. The file is as large as the plan, so it is not
sent with the task.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from pathlib import Path

from bkctl.regions.plan import BackupRange

NAME = "routes"

_Route = tuple[bytes, bytes, int]


def encode_routes(ranges: Iterable[BackupRange]) -> Iterator[bytes]:
    """Yield the lines of a text file that maps each key range to its store's index."""
    for start, end, store_index in _sorted(ranges):
        yield f"{start.hex()},{end.hex()},{store_index}\n".encode("ascii")


def _sorted(ranges: Iterable[BackupRange]) -> list[_Route]:
    return sorted(
        (brange.raw_start_key, brange.raw_end_key, brange.store_index) for brange in ranges
    )


class Routes:
    """A lookup table from a raw user key to the store in which to read that key.

    This is the store that has the selected replica of the key's Region.
    """

    def __init__(self, routes: Iterable[_Route]) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        self._store_indexes: list[int] = []
        for start, end, store_index in routes:
            self._starts.append(start)
            self._ends.append(end)
            self._store_indexes.append(store_index)

    @classmethod
    def of(cls, ranges: Iterable[BackupRange]) -> Routes:
        """Build the key-to-store lookup table from the key ranges of a backup plan."""
        return cls(_sorted(ranges))

    @classmethod
    def read(cls, path: Path) -> Routes:
        """Read the key-to-store lookup table from a file written with `encode_routes`."""
        with path.open(encoding="ascii") as file:
            lines = (line.split(",") for line in file)
            return cls(
                (bytes.fromhex(s), bytes.fromhex(e), int(store_index))
                for s, e, store_index in lines
            )

    def store_index_of(self, raw_key: bytes) -> int | None:
        """Return the index of the store in which to look up a key, or None if it is unknown."""
        number = bisect_right(self._starts, raw_key) - 1
        if number < 0 or (self._ends[number] and raw_key >= self._ends[number]):
            return None
        return self._store_indexes[number]
