"""Select a subset of a backup's files, so that several verify runs together read all of them.

The files are placed on a ring in the order of their name hashes, each with a length proportional to
its size. A run reads the files whose midpoints fall into its arc of the ring. The ring is rotated
by the hash of the backup's name; otherwise all small backups would be read on the same day.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.repository.backupmeta.meta import BackupFile

_MOST_PARTS = 10_000
_PERCENT = 1000
_DAY = 86400

Pair = tuple[BackupFile, ...]
"""Files that are checked together."""


class Subset(Struct, frozen=True):
    """A fraction of a backup's files to verify, so that verification can be spread over days.

    The files are distributed over `ring` buckets, numbered from 0. The subset is `width`
    consecutive buckets, beginning with bucket `start`. For example, ring=7, start=6 and width=2
    select buckets 6 and 0. `text` is how the subset is shown to the user.
    """

    start: int
    width: int
    ring: int
    text: str

    def has(self, file_name: str) -> bool:
        """Return whether a log backup's file is in this subset, whatever files are added later."""
        return (_hash(file_name) - self.start) % self.ring < self.width

    def of(self, name: str, pairs: Sequence[Pair]) -> list[Pair]:
        """Return the files of the backup `name` that belong to this subset, in their given order.

        Each item of `pairs` is a group of SST files that must be checked together, such as a write
        CF file and its default CF file. A group is selected or omitted as one.
        """
        if not pairs:
            return []
        sizes = [1 + sum(file.size for file in pair) for pair in pairs]
        total, before = sum(sizes), 0
        first = _hash(name) % self.ring
        chosen: set[int] = set()
        for number in sorted(range(len(pairs)), key=lambda number: _hash(pairs[number][0].name)):
            middle = (2 * before + sizes[number]) * self.ring // (2 * total)
            if (first + middle - self.start) % self.ring < self.width:
                chosen.add(number)
            before += sizes[number]
        return [pair for number, pair in enumerate(pairs) if number in chosen]


def parse_subset(text: str, now: float) -> Subset:
    """Parse the option value that selects which of a backup's files to verify.

    `2/7` selects the second of seven subsets. `5%` selects a different 5% each day (UTC), based on
    `now` in Unix seconds. Raise UsageError if `text` is invalid.
    """
    if match := re.fullmatch(r"([0-9]{1,5})/([0-9]{1,5})", text, re.ASCII):
        part, parts = int(match[1]), int(match[2])
        if 1 <= part <= parts <= _MOST_PARTS:
            return Subset(part - 1, 1, parts, text)
    elif match := re.fullmatch(r"([0-9]{1,3})(?:\.([0-9]{1,3}))?%", text, re.ASCII):
        width = int(match[1]) * _PERCENT + int((match[2] or "").ljust(3, "0"))
        if 0 < width <= 100 * _PERCENT:
            start = int(now // _DAY) * width % (100 * _PERCENT)
            return Subset(start, width, 100 * _PERCENT, f"{text} from {start / _PERCENT:g}% on")
    raise UsageError(
        f"invalid subset {text[:40]!a}; use 2/7 for the second of seven subsets of the files, or "
        "5% for a different 5% each day"
    )


def _hash(name: str) -> int:
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big")
