"""Plan a merge: derive key ranges from the chain's files.

    files   full    |----a----|----b----|         |--c--|
            incr      |--d--|     |--e--|   |-f-|
    ranges          |----ad---|----be---| |-f-|   |--c--|

Overlapping files go into one range, so that each file is needed only once; keys without files are
skipped. A large range is split at file boundaries, and files that cross a split are needed twice.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise

from msgspec import Struct

from bkctl.codec.memcomparable import encode
from bkctl.maintain.fetch.download import PlannedFile
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.repository.catalog.entries.file_stats import parse_origin

RANGE_SIZE = 64 << 20


class LayeredFile(Struct, frozen=True):
    """An SST file to merge, with the position (`layer`) of its backup in the backup chain.

    Position 0 is the oldest backup.
    """

    layer: int
    planned: PlannedFile

    @property
    def start_key(self) -> bytes:
        """The first raw user key needed from the file."""
        return self.planned.keys.start_key

    @property
    def end_key(self) -> bytes:
        """The exclusive end of the raw user keys needed from the file; empty if unbounded."""
        return self.planned.keys.end_key

    def ends_after(self, raw_key: bytes) -> bool:
        """Return whether the file's range extends beyond `raw_key`."""
        return not self.end_key or self.end_key > raw_key


def plan_ranges(
    files: Sequence[LayeredFile], range_size: int = RANGE_SIZE, *, is_raw: bool = False
) -> list[BackupRange]:
    """Divide a backup chain's files into key ranges to merge, and return them in key order.

    Each range has up to about `range_size` stored bytes. `is_raw` means that keys are stored
    unencoded. The result depends only on the arguments, so a resumed merge gets the same ranges.
    """
    ranges = []
    for group in _overlapping(sorted(files, key=lambda file: file.start_key)):
        bounds = [group[0].start_key, *_cuts(group, range_size), _highest_end_key(group)]
        for start_key, end_key, inside in _split(group, bounds):
            ranges.append(_make_range(start_key, end_key, inside, is_raw=is_raw))
    return ranges


def _overlapping(ordered: Sequence[LayeredFile]) -> Iterator[list[LayeredFile]]:
    """Yield groups of files whose key ranges overlap, directly or through other files."""
    group: list[LayeredFile] = []
    furthest: LayeredFile | None = None
    for file in ordered:
        if furthest is not None and not furthest.ends_after(file.start_key):
            yield group
            group, furthest = [], None
        if furthest is None or (furthest.end_key and file.ends_after(furthest.end_key)):
            furthest = file
        group.append(file)
    if group:
        yield group


def _highest_end_key(group: Sequence[LayeredFile]) -> bytes:
    ends = [file.end_key for file in group]
    return b"" if b"" in ends else max(ends)


def _cuts(group: Sequence[LayeredFile], range_size: int) -> list[bytes]:
    """Return split keys, chosen among the files' start keys, about `range_size` bytes apart."""
    starts = sorted({file.start_key for file in group})
    place = {start: number for number, start in enumerate(starts)}
    changes = [0.0] * (len(starts) + 1)
    for file in group:
        # The distribution of records within a file is unknown, so assume that it is even.
        first = place[file.start_key]
        last = bisect_left(starts, file.end_key) if file.end_key else len(starts)
        share = file.planned.file.size / (last - first)
        changes[first] += share
        changes[last] -= share
    cuts, size = [], 0.0
    for start, weight in zip(starts[1:], accumulate(changes[:-2]), strict=True):
        size += weight
        if size >= range_size:
            cuts.append(start)
            size = 0.0
    return cuts


def _split(
    group: Sequence[LayeredFile], bounds: Sequence[bytes]
) -> Iterator[tuple[bytes, bytes, list[LayeredFile]]]:
    """Yield (start key, end key, overlapping files) for each range between adjacent bounds."""
    inside: list[LayeredFile] = []
    following = 0
    for start_key, end_key in pairwise(bounds):
        inside = [file for file in inside if file.ends_after(start_key)]
        while following < len(group) and (not end_key or group[following].start_key < end_key):
            inside.append(group[following])
            following += 1
        yield start_key, end_key, list(inside)


def _make_range(
    start_key: bytes, end_key: bytes, inside: Sequence[LayeredFile], *, is_raw: bool
) -> BackupRange:
    """Return the range of the keys `[start_key, end_key)`; `inside` are its input files.

    Backup file names contain a Region ID and epoch, so the range needs them too. They are copied
    from the name of the newest input file that covers `start_key`.
    """
    files = sorted(inside, key=lambda file: file.planned.number)
    at_start = (file for file in files if file.start_key <= start_key)
    origin = parse_origin(max(at_start, key=lambda file: file.layer).planned.file.name)
    first, end = (key if is_raw else key and encode(key) for key in (start_key, end_key))
    region = Region(
        origin.region_id if origin else 0,
        first,
        end,
        RegionEpoch(0, origin.epoch_version if origin else 0),
    )
    return BackupRange(region, first, end, is_raw)
