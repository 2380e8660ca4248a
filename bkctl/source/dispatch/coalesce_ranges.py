"""Join small adjacent ranges, so that they share one scan, one set of files and one checkpoint.

Each file has a fixed cost during backup, in object storage and during restore. Twenty thousand
Regions with a few rows each are therefore better stored in a few files.

    ranges    |a|b|c|d|    large    |e|f|   |g|h|i|j|
    joined    |---|---|             |---|   |---|---|
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any

from msgspec.structs import asdict, replace

from bkctl.regions.plan import BackupRange
from bkctl.source.dispatch.split_ranges import Sizes

MAX_JOINED_SIZE = 8 << 20
_MIN_PIECES = 32
_PIECES_PER_JOB = 4


class JoinedRange(BackupRange, frozen=True, gc=False):
    """Several adjacent key ranges that are backed up as one, under the first range's Region ID."""

    members: tuple[BackupRange, ...] = ()

    @classmethod
    def of(cls, members: Sequence[BackupRange]) -> JoinedRange:
        """Join adjacent ranges into one that is read in the same way as the first."""
        joined: dict[str, Any] = {"end_key": members[-1].end_key, "members": tuple(members)}
        return cls(**asdict(members[0]) | joined)


def join(
    ranges: Sequence[BackupRange], sizes: Sizes, jobs: int, *, spans_gaps: bool = False
) -> list[BackupRange]:
    """Merge small adjacent key ranges, so that a backup has fewer ranges to process.

    Return all ranges in their original order. Ranges are merged only if there are many, and enough
    remain to keep `jobs` workers busy. `sizes` estimates the size of a range. With `spans_gaps`,
    the ranges need not touch, and their reader must skip the keys between them.
    """
    most = len(ranges) // max(_MIN_PIECES, jobs * _PIECES_PER_JOB)
    if most < 2:
        return list(ranges)
    return [_joined(group) for group in _groups(ranges, sizes, most, spans_gaps)]


def members_of(brange: BackupRange) -> tuple[BackupRange, ...]:
    """Return the original key ranges that were merged into `brange`.

    If it is not a merged range, return a tuple that contains only `brange`.
    """
    return brange.members if isinstance(brange, JoinedRange) else (brange,)


def as_one(brange: BackupRange) -> BackupRange:
    """Convert a joined key range to an ordinary BackupRange, without its list of members.

    Workers do not need that list. A range that is not joined is returned unchanged.
    """
    if not isinstance(brange, JoinedRange):
        return brange
    return BackupRange(*(getattr(brange, name) for name in BackupRange.__struct_fields__))


def _groups(
    ranges: Iterable[BackupRange], sizes: Sizes, most: int, spans_gaps: bool
) -> Iterator[list[BackupRange]]:
    group: list[BackupRange] = []
    for brange in ranges:
        if group and not (
            len(group) < most
            and (spans_gaps or _is_next(group[-1], brange))
            and sizes.between(group[0].data_start_key, brange.data_end_key) <= MAX_JOINED_SIZE
        ):
            yield group
            group = []
        group.append(brange)
    if group:
        yield group


def _is_next(brange: BackupRange, other: BackupRange) -> bool:
    """Return whether key range `other` directly follows `brange` and can share a backup file."""
    # Keep ranges separate that have a digest to compare, or a replica state (per-store backups).
    return (
        not (brange.content or other.content)
        and brange.as_of == other.as_of
        and len(brange.as_of) <= 1
        and brange.end_key == other.start_key
        and _read_mode(brange) == _read_mode(other)
    )


def _read_mode(brange: BackupRange) -> tuple[int, bool, bool]:
    """Return the attributes that two key ranges must share to be scanned together.

    These are the store index, whether the range is backed up in full, and whether it is compared
    with the base backup.
    """
    return brange.store_index, brange.takes_all, brange.is_compared


def _joined(group: Sequence[BackupRange]) -> BackupRange:
    first = group[0]
    if len(group) == 1:
        return first
    region = replace(
        first.region,
        approximate_size=_sum(group, "approximate_size"),
        approximate_keys=_sum(group, "approximate_keys"),
    )
    return replace(JoinedRange.of(group), region=region)


def _sum(group: Iterable[BackupRange], estimate: str) -> int | None:
    of_region = attrgetter(estimate)
    found: list[int | None] = [of_region(brange.region) for brange in group]
    return None if None in found else sum(each or 0 for each in found)
