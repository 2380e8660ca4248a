"""Joins small ranges that are neighbours, so that they share a scan, files and a record.

What a file costs, here, in a bucket and when it is restored, does not depend on its size: twenty
thousand regions of a few rows each are better kept in a few files.

    ranges    |a|b|c|d|    large    |e|f|   |g|h|i|j|
    joined    |---|---|             |---|   |---|---|
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter

from msgspec.structs import replace

from bkctl.backup.dispatch.split_ranges import Sizes
from bkctl.regions.plan import BackupRange

MAX_JOINED_SIZE = 8 << 20
_MIN_PIECES = 32
_PIECES_PER_JOB = 4


class JoinedRange(BackupRange, frozen=True, gc=False):
    """Neighbours that are backed up as one range; its region is the first one's."""

    members: tuple[BackupRange, ...] = ()


def join(ranges: Sequence[BackupRange], sizes: Sizes, jobs: int) -> list[BackupRange]:
    """The same keys in fewer ranges, where there are many small ones; in their order.

    `sizes` tells of the store's files. Enough pieces stay for all jobs to be busy to the end.
    """
    most = len(ranges) // max(_MIN_PIECES, jobs * _PIECES_PER_JOB)
    if most < 2:
        return list(ranges)
    return [_joined(group) for group in _groups(ranges, sizes, most)]


def members_of(brange: BackupRange) -> tuple[BackupRange, ...]:
    """The ranges of the plan, or parts of one, that a range stands for."""
    return brange.members if isinstance(brange, JoinedRange) else (brange,)


def as_one(brange: BackupRange) -> BackupRange:
    """A range as workers need it: without its members."""
    if not isinstance(brange, JoinedRange):
        return brange
    return BackupRange(*(getattr(brange, name) for name in BackupRange.__struct_fields__))


def _groups(ranges: Iterable[BackupRange], sizes: Sizes, most: int) -> Iterator[list[BackupRange]]:
    group: list[BackupRange] = []
    for brange in ranges:
        if group and not (
            len(group) < most
            and _is_next(group[-1], brange)
            and sizes.between(group[0].data_start_key, brange.data_end_key) <= MAX_JOINED_SIZE
        ):
            yield group
            group = []
        group.append(brange)
    if group:
        yield group


def _is_next(brange: BackupRange, other: BackupRange) -> bool:
    """Whether another range begins where one ends, and may share a file with it."""
    # Some have a hash to be held against, or in a part of a backup a state of their own.
    return (
        not (brange.content or other.content)
        and brange.as_of == other.as_of
        and len(brange.as_of) <= 1
        and brange.end_key == other.start_key
        and _manner(brange) == _manner(other)
    )


def _manner(brange: BackupRange) -> tuple[int, bool, bool]:
    """How a range is read."""
    return brange.view, brange.takes_all, brange.is_compared


def _joined(group: Sequence[BackupRange]) -> BackupRange:
    first = group[0]
    if len(group) == 1:
        return first
    region = replace(
        first.region,
        approximate_size=_sum(group, "approximate_size"),
        approximate_keys=_sum(group, "approximate_keys"),
    )
    return JoinedRange(
        region,
        first.start_key,
        group[-1].end_key,
        first.is_raw,
        first.takes_all,
        first.view,
        as_of=first.as_of,
        is_compared=first.is_compared,
        members=tuple(group),
    )


def _sum(group: Iterable[BackupRange], estimate: str) -> int | None:
    """The sum of the regions' estimates; None if one has none."""
    of_region = attrgetter(estimate)
    found: list[int | None] = [of_region(brange.region) for brange in group]
    return None if None in found else sum(each or 0 for each in found)
