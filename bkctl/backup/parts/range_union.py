"""Combine the checkpoints of several stores into a set that contains each key at most once.

Stores that saw different Region boundaries can finish key ranges that overlap in part. An SST file
cannot be cut, so each checkpoint is used entirely or not at all.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

from bkctl.source.model.range_progress import Span


def select_disjoint(spans: Sequence[Span]) -> list[int]:
    """Return the positions of the spans that cover the most without overlapping, in key order.

    If some of the spans cover all of their keys exactly once, such a set is returned. Of equal
    spans, the first is used. This is weighted interval scheduling, in which a span's weight is the
    number of intervals between adjacent boundaries that it contains.
    """
    rank = {key: n for n, key in enumerate(sorted({key for span in spans for key in span}))}
    order = sorted(range(len(spans)), key=lambda n: (spans[n][1], n))
    ends = [spans[n][1] for n in order]
    best, before = [0], list[int]()
    for at, number in enumerate(order):
        start, end = spans[number]
        before.append(bisect_right(ends, start, hi=at))
        best.append(max(best[at], best[before[at]] + rank[end] - rank[start]))
    selected, count = list[int](), len(order)
    while count:
        if best[count] == best[count - 1]:
            count -= 1
        else:
            selected.append(order[count - 1])
            count = before[count - 1]
    return selected[::-1]
