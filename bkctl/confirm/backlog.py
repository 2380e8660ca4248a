"""Decide how long a backup may compare its changes, and record the keys that it leaves.

Those keys are the backlog, with which the next backup starts. A report has room for only a few key
ranges, so the narrowest gaps between them are closed. To keep that loss small, the pieces are
compared in key order, and so what is left lies together.

    pieces that are due    x x   x x x   x   x x   x
    compared                     ^-------->
    backlog               [second]          [first ]

The first range is where the next backup starts. So each key has its turn, even if no backup ever
reaches the end.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence

from bkctl.codec.tso import physical_ms
from bkctl.confirm.chain import Piece
from bkctl.keys import KeyRange, KeySet

# GC is held, the repository is locked and the backup is unpublished for so long.
_MIN_SECONDS, _MAX_SECONDS = 30 * 60, 3 * 3600
# The backlog is in the head of the report, which every listing reads.
_MOST_GAPS, _MOST_KEY_BYTES = 100, 6 << 10


def time_limit(start_ts: int, end_ts: int, scan_seconds: float) -> float:
    """Return the seconds for which a backup may compare its changes and the backlog.

    It gets only half of the time since its base, so that a frequent schedule's runs do not pile up.
    """
    interval = (physical_ms(end_ts) - physical_ms(start_ts)) / 1000
    own = min(_MAX_SECONDS, max(_MIN_SECONDS, interval / 2)) if start_ts else _MAX_SECONDS
    return max(own, scan_seconds)


def in_order(pieces: Iterable[Piece], start: bytes) -> list[Piece]:
    """Return pieces that are in key order from the key `start` on, and then those before it."""
    return sorted(pieces, key=lambda each: each.keys.ranges[-1].end_key <= start)


def backlog_of(
    pieces: Sequence[Piece], left: Container[Piece], start: bytes
) -> tuple[KeyRange, ...]:
    """Return a few ranges that cover those of the `pieces` that are `left`, from `start` on."""
    gaps: list[tuple[int, KeyRange]] = []
    first, end, weight = b"", b"", 0
    for piece in pieces:
        if piece not in left:
            weight += piece.weight
            continue
        span = piece.keys.span
        if not end:
            first = span.start_key
        elif weight:
            gaps.append((weight, KeyRange(end, span.start_key)))
        end, weight = span.end_key, 0
    if not end:
        return ()
    kept, room = [], _MOST_KEY_BYTES
    for _, gap in sorted(gaps, key=lambda each: -each[0])[:_MOST_GAPS]:
        if (size := len(gap.start_key) + len(gap.end_key)) <= room:
            kept.append(gap)
            room -= size
    keys = KeySet((KeyRange(first, end),)) - KeySet.of(kept)
    later = keys.within(KeyRange(start, b""))
    return *later.ranges, *(keys - later).ranges
