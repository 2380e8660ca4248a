"""Ranges done in pieces, or several as one: what is left of them, and how many are whole.

Pieces come from cutting large ranges, or from an earlier run that cut them elsewhere.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, TypeVar

from msgspec.structs import replace

from bkctl.regions.plan import BackupRange, to_data_bounds

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.checkpoint import FinishedRange
    from bkctl.repository.backupmeta.key_set import KeyRange

_Range = TypeVar("_Range", bound=BackupRange)

Span = tuple[bytes, bytes]
"""Data keys [start, end)."""


def span_of(backup_range: BackupRange) -> Span:
    """The data keys of a range."""
    return backup_range.data_start_key, backup_range.data_end_key


def finished_span(record: FinishedRange, is_raw: bool) -> Span:
    """The data keys of a range that an earlier run finished."""
    return to_data_bounds(record.start_key, record.end_key, is_raw)


def keys_span(keys: KeyRange, is_raw: bool) -> Span:
    """The data keys of raw user keys."""
    return to_data_bounds(keys.start_key, keys.end_key, is_raw)


def by_view(ranges: Iterable[BackupRange], stores: int) -> list[list[BackupRange]]:
    """The ranges that are read from each store, by its number; in their order."""
    own: list[list[BackupRange]] = [[] for _ in range(stores)]
    for brange in ranges:
        own[brange.view].append(brange)
    return own


def whole_of(span: Span, ranges: Sequence[BackupRange]) -> BackupRange | None:
    """The one of `ranges` (in key order) that `span` lies in, if there is one."""
    number = bisect_right(ranges, span[0], key=lambda brange: brange.data_start_key) - 1
    if number < 0:
        return None
    start, end = span_of(ranges[number])
    return ranges[number] if start <= span[0] < span[1] <= end else None


def covers(ranges: Sequence[BackupRange], span: Span) -> bool:
    """Whether all keys of `span` are in `ranges` (in key order)."""
    at, end = span
    number = max(0, bisect_right(ranges, at, key=lambda brange: brange.data_start_key) - 1)
    while at < end and number < len(ranges):
        first, behind = span_of(ranges[number])
        if not first <= at < behind:
            return False
        at, number = behind, number + 1
    return at >= end


def left_of(ranges: Iterable[_Range], spans: Iterable[Span]) -> Iterator[_Range]:
    """What is left of `ranges` without `spans`; all are in key order, and `spans` lie apart."""
    in_order = sorted(spans)
    number = 0
    for brange in ranges:
        start, end = span_of(brange)
        while number < len(in_order) and in_order[number][0] < end:
            done_start, done_end = in_order[number]
            if start < done_start:
                yield _piece(brange, start, done_start)
            start = max(start, done_end)
            if done_end > end:  # it goes on in the next range
                break
            number += 1
        if start < end:
            yield _piece(brange, start, end)


def count_whole(ranges: Sequence[BackupRange], spans: Iterable[Span]) -> int:
    """How many of `ranges` are covered by `spans`."""
    return len(ranges) - len({span_of(whole) for whole in _not_whole(ranges, spans)})


def _not_whole(ranges: Sequence[BackupRange], spans: Iterable[Span]) -> Iterator[BackupRange]:
    for piece in left_of(ranges, spans):
        if (whole := whole_of(span_of(piece), ranges)) is not None:
            yield whole


def _piece(brange: _Range, start: bytes, end: bytes) -> _Range:
    if start != brange.data_start_key:
        brange = replace(brange, start_key=start[1:])
    if end != brange.data_end_key:
        brange = replace(brange, end_key=end[1:])
    return brange
