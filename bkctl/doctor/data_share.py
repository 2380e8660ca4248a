"""Estimate which share of the stores' data lies in some key ranges, from the sizes of their files.

Data that is only in a WAL is not counted, and old versions are.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections.abc import Iterable, Iterator

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError, StorageError
from bkctl.keys import KeySet
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX
from bkctl.regions.spans import keys_span
from bkctl.source.planning_steps import TABLE_DATA_PREFIX, Sizes
from bkctl.sst.check.validation import validated_index
from bkctl.sst.read.reader import SstReader
from bkctl.store.format.manifest import LiveFile
from bkctl.store.open_store import Source
from bkctl.store.titan.manifest import BlobFileMeta

_POINTS = 4096
_FAMILIES = ("write", "default")


class SizeProfile(Struct, frozen=True):
    """The distribution of a store's data: `sizes[n]` bytes are near the data key `keys[n]`."""

    keys: tuple[bytes, ...] = ()
    sizes: tuple[int, ...] = ()
    has_plain_keys: bool = False

    @property
    def has_tables(self) -> bool:
        """Whether the store has keys of TiDB's tables."""
        return not self.has_plain_keys and any(
            each.startswith(TABLE_DATA_PREFIX) for each in self.keys
        )

    def size_of(self, ranges: KeySet) -> int:
        """Return the approximate number of bytes in ranges of raw user keys."""
        spans = (keys_span(each, self.has_plain_keys) for each in ranges.ranges)
        return sum(
            sum(self.sizes[bisect_left(self.keys, lower) : bisect_left(self.keys, upper)])
            for lower, upper in spans
        )


def share_of(ranges: KeySet, profiles: Iterable[SizeProfile]) -> float | None:
    """Return the share of the stores' bytes in `ranges`, from 0 to 1; None if they have no file."""
    known = list(profiles)
    total = sum(sum(each.sizes) for each in known)
    if not ranges:
        return 0.0
    return sum(each.size_of(ranges) for each in known) / total if total else None


def size_profile(source: Source, *, has_plain_keys: bool) -> SizeProfile:
    """Estimate how a store's bytes, including lost files, are distributed over its keys.

    The result has about `_POINTS` sample keys. An SST file's index block is read only if the file
    is a large fraction of the store, so a large store needs no reads.
    """
    files = [each for each in source.live_files() if each.family in _FAMILIES]
    step = sum(each.size for each in files) // _POINTS
    pieces = [piece for file in files for piece in _pieces(source, file, step)]
    # Like a blob file, the lost part of an SST file is spread over the other files' keys.
    sizes = Sizes(pieces, [*source.blob_files, *_lost_parts(source)])
    starts = sorted({key for key in sizes.keys if DATA_PREFIX <= key < DATA_END})
    points: dict[bytes, int] = {}
    size = 0
    for start, end in zip(starts, [*starts[1:], DATA_END], strict=False):
        size += sizes.between(start, end)
        if size > step or end == DATA_END:
            points[start], size = size, 0
    return SizeProfile(tuple(points), tuple(points.values()), has_plain_keys)


def _pieces(source: Source, file: LiveFile, step: int) -> list[LiveFile]:
    """Split an SST file into key ranges of about `step` bytes, by its index block.

    Each range is returned as a copy of `file`, with the range's size, and a key from its middle as
    `smallest_key`.
    """
    pieces: list[LiveFile] = []
    start, size = file.smallest_key, 0
    if file.size > step:
        # What cannot be read is in the last piece, and the store's check reports it.
        with contextlib.suppress(CorruptionError, StorageError), source.open_live(file) as reader:
            for entry in validated_index(SstReader(reader, file.name, ingested=True), []):
                size += entry.handle.size
                if size > step:
                    key = _between(start, entry.separator)
                    pieces.append(replace(file, smallest_key=key, size=size))
                    start, size = entry.separator, 0
    rest = size if pieces else file.size
    return [*pieces, replace(file, smallest_key=_between(start, file.largest_key), size=rest)]


def _between(first: bytes, last: bytes) -> bytes:
    """Return the key halfway between `first` and `last`, treating both as big-endian numbers."""
    size = max(len(first), len(last))
    ends = (int.from_bytes(each.ljust(size, b"\0"), "big") for each in (first, last))
    return (sum(ends) // 2).to_bytes(size, "big")


def _lost_parts(source: Source) -> Iterator[BlobFileMeta]:
    """Yield the size and key range of each lost SST file, and of each lost tail of a file."""
    for file, left in source.shrunk_files:
        if file.family in _FAMILIES:
            start, size = (left.largest_key, left.size) if left else (file.smallest_key, 0)
            yield BlobFileMeta(file.number, file.size - size, 0, start, file.largest_key)
