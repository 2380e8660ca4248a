"""Fit key ranges to those for which a base backup has digests, so that they can be compared."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from bkctl.keys import KeyRange
from bkctl.regions.plan import BackupRange, to_encoded_range
from bkctl.repository.backupmeta.covered_keys import ContentDigest
from bkctl.source.dispatch.coalesce_ranges import JoinedRange, members_of
from bkctl.source.dispatch.split_ranges import Sizes

# A range is outgrown if a full backup would cut it this often. An ordinary split does not count.
_OUTGROWN_CUTS = 3


def cut_by_contents(
    ranges: Iterable[BackupRange], contents: Sequence[ContentDigest]
) -> Iterator[BackupRange]:
    """Split and merge key ranges to match those for which the base backup has digests.

    Each matching range gets its digest from `contents`, so that it can be compared with the base
    backup. The `ranges` must belong to one store snapshot. Both arguments must be in key order.
    """
    for run in _group_adjacent(ranges):
        at: bytes | None = run[0].start_key
        end = run[-1].end_key
        first = bisect_left(contents, run[0].start_key, key=_start_key)
        for content in map(contents.__getitem__, range(first, len(contents))):
            keys = content.keys
            if end and (not keys.end_key or keys.end_key > end):
                break
            if at is not None and at < keys.start_key:
                yield from _clip_ranges(run, at, keys.start_key)
            members = tuple(_clip_ranges(run, keys.start_key, keys.end_key))
            yield from _join_under_digest(members, content)
            at = keys.end_key or None
        if at is not None and not (end and at == end):
            yield from _clip_ranges(run, at, end)


def cut_by_sums(ranges: Iterable[BackupRange], sums: Sequence[ContentDigest]) -> list[BackupRange]:
    """Align the key ranges to back up with the ranges for which the base backup has digests.

    A digest in `sums` can be compared only with a range that has exactly the same bounds, so ranges
    are split or merged to fit. Ranges that will not be compared with the base backup stay as they
    are. All `ranges` must belong to one store snapshot. Return all ranges in key order.
    """
    ranges = list(ranges)
    encoded = [replace(each, keys=to_encoded_range(each.keys, is_raw=False)) for each in sums]
    found = [brange for brange in ranges if not brange.is_compared]
    for brange in cut_by_contents((brange for brange in ranges if brange.is_compared), encoded):
        inner = [] if brange.content else list(_segments_within(brange, encoded))
        found += cut_by_contents([brange], inner) if inner else [brange]
    return sorted(found, key=attrgetter("start_key"))


def divide_outgrown(
    ranges: Iterable[BackupRange], cuts: Sequence[bytes], sizes: Sizes, least: int
) -> Iterator[BackupRange]:
    """Yield the results of `cut_by_sums`, and divide those that have outgrown their digest.

    `cuts` are the sorted data keys at which a full backup would start its ranges. A range is
    divided between its segments, which keep their digests. A segment that is outgrown itself loses
    its digest, and is compared with the chain once. Less than `least` bytes are never divided.
    """
    from bkctl.mvcc.scan.changed_segments import decode_segments, encode_segments, with_ends

    def place(lower: bytes, upper: bytes) -> int | None:
        """Return the number of the full backup's range for these keys; None if they need many."""
        first = bisect_right(cuts, lower)
        is_wide = bisect_left(cuts, upper) - first >= _OUTGROWN_CUTS
        return None if is_wide and sizes.between(lower, upper) >= least else first

    for brange in ranges:
        bounds = brange.data_start_key, brange.data_end_key
        if not brange.content or place(*bounds) is not None:
            yield brange
            continue
        recorded, digests = decode_segments(brange.content, *bounds), []
        spans = with_ends(recorded.segments, brange.data_end_key)
        for number, group in groupby(spans, lambda span: place(span[0].start, span[1])):
            if number is not None:
                segments, ends = zip(*group, strict=True)
                digest = encode_segments(replace(recorded, segments=segments), ends[-1])
                digests.append(ContentDigest(KeyRange(segments[0].start[1:], ends[-1][1:]), digest))
        yield from cut_by_contents((replace(e, content=b"") for e in members_of(brange)), digests)


def _segments_within(
    brange: BackupRange, contents: Sequence[ContentDigest]
) -> Iterator[ContentDigest]:
    """Yield the base's digests for the segments in `brange`, which has part of a recorded range.

    A Region that has split, and whose halves are read separately, thus loses only one segment.
    """
    # Imported here because it loads NumPy, which planning a full backup does not need.
    from bkctl.mvcc.scan.changed_segments import decode_segments, encode_segments, with_ends

    first = max(0, bisect_left(contents, brange.start_key, key=_start_key) - 1)
    for content in map(contents.__getitem__, range(first, len(contents))):
        whole = replace(brange, start_key=content.keys.start_key, end_key=content.keys.end_key)
        if whole.data_start_key >= brange.data_end_key:
            return
        recorded = decode_segments(content.digest, whole.data_start_key, whole.data_end_key)
        inside = [
            (segment, end)
            for segment, end in with_ends(recorded.segments, whole.data_end_key)
            if brange.data_start_key <= segment.start and end <= brange.data_end_key
        ]
        if inside:
            segments, ends = zip(*inside, strict=True)
            keys = KeyRange(segments[0].start[1:], ends[-1][1:])
            yield ContentDigest(
                keys, encode_segments(replace(recorded, segments=segments), ends[-1])
            )


def _start_key(content: ContentDigest) -> bytes:
    return content.keys.start_key


def _group_adjacent(ranges: Iterable[BackupRange]) -> Iterator[list[BackupRange]]:
    """Yield groups of adjacent ranges."""
    run: list[BackupRange] = []
    for brange in ranges:
        if run and run[-1].end_key != brange.start_key:
            yield run
            run = []
        run.append(brange)
    if run:
        yield run


def _clip_ranges(run: Sequence[BackupRange], start: bytes, end: bytes) -> Iterator[BackupRange]:
    """Yield the adjacent key ranges in `run`, clipped to `[start, end)`.

    An empty `end` means no upper bound.
    """
    first = bisect_left(run, start, key=lambda brange: brange.start_key)
    if first == len(run) or run[first].start_key != start:
        first -= 1
    for brange in map(run.__getitem__, range(first, len(run))):
        if end and brange.start_key >= end:
            return
        is_cut = end and (not brange.end_key or brange.end_key > end)
        yield replace(
            brange,
            start_key=max(start, brange.start_key),
            end_key=end if is_cut else brange.end_key,
        )


def _join_under_digest(
    members: tuple[BackupRange, ...], content: ContentDigest
) -> Iterable[BackupRange]:
    """Merge adjacent key ranges into one, to compare it with the base backup's digest `content`.

    The digest covers the keys of all `members` together. If the members are read at different Raft
    log positions, or for a per-store backup, whose checkpoints must each lie within one Region,
    they cannot be merged and are returned unchanged.
    """
    first = members[0]
    if len(members) == 1:
        return (replace(first, content=content.digest),)
    if len(first.as_of) > 1 or any(member.as_of != first.as_of for member in members):
        return members
    return (replace(JoinedRange.of(members), content=content.digest),)
