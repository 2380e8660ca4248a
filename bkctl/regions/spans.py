"""Determine which planned ranges are finished when they are backed up in pieces or joined.

Pieces come from splitting large ranges, or from an earlier run that split them at other keys.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.regions.plan import BackupRange, to_data_bounds

if TYPE_CHECKING:
    from bkctl.keys import KeyRange


Span = tuple[bytes, bytes]
"""A range of data keys, [start, end)."""


def span_of(backup_range: BackupRange) -> Span:
    """Return the start and end data keys of a backup range."""
    return backup_range.data_start_key, backup_range.data_end_key


def keys_span(keys: KeyRange, is_raw: bool) -> Span:
    """Convert a range of raw user keys to its start and end data keys."""
    return to_data_bounds(keys.start_key, keys.end_key, is_raw)


def group_by_store(ranges: Iterable[BackupRange], stores: int) -> list[list[BackupRange]]:
    """Group ranges by the index of the store they are read from, preserving their order."""
    own: list[list[BackupRange]] = [[] for _ in range(stores)]
    for brange in ranges:
        own[brange.store_index].append(brange)
    return own


def find_containing_range(span: Span, ranges: Sequence[BackupRange]) -> BackupRange | None:
    """Return the range that contains `span`, or None; `ranges` must be in key order."""
    number = bisect_right(ranges, span[0], key=lambda brange: brange.data_start_key) - 1
    if number < 0:
        return None
    start, end = span_of(ranges[number])
    return ranges[number] if start <= span[0] < span[1] <= end else None


def covers(ranges: Sequence[BackupRange], span: Span) -> bool:
    """Return whether `ranges`, which must be in key order, contain every key of `span`."""
    at, end = span
    number = max(0, bisect_right(ranges, at, key=lambda brange: brange.data_start_key) - 1)
    while at < end and number < len(ranges):
        range_start, range_end = span_of(ranges[number])
        if not range_start <= at < range_end:
            return False
        at, number = range_end, number + 1
    return at >= end


def subtract_spans[Range: BackupRange](
    ranges: Iterable[Range], spans: Iterable[Span]
) -> Iterator[Range]:
    """Yield what remains of the key `ranges` after the keys in `spans` are removed.

    `ranges` must be in key order, and `spans` must not overlap each other.
    """
    in_order = sorted(spans)
    number = 0
    for brange in ranges:
        start, end = span_of(brange)
        while number < len(in_order) and in_order[number][0] < end:
            done_start, done_end = in_order[number]
            if start < done_start:
                yield _piece(brange, start, done_start)
            start = max(start, done_end)
            if done_end > end:  # the span continues into the next range
                break
            number += 1
        if start < end:
            yield _piece(brange, start, end)


def count_completed(ranges: Sequence[BackupRange], spans: Iterable[Span]) -> int:
    """Count the planned key `ranges` that lie entirely within the finished intervals `spans`."""
    return len(ranges) - len({span_of(planned) for planned in _incomplete_ranges(ranges, spans)})


def _incomplete_ranges(
    ranges: Sequence[BackupRange], spans: Iterable[Span]
) -> Iterator[BackupRange]:
    for piece in subtract_spans(ranges, spans):
        if (planned := find_containing_range(span_of(piece), ranges)) is not None:
            yield planned


def _piece[Range: BackupRange](brange: Range, start: bytes, end: bytes) -> Range:
    if start != brange.data_start_key:
        brange = replace(brange, start_key=start[1:])
    if end != brange.data_end_key:
        brange = replace(brange, end_key=end[1:])
    return brange
