"""Split large ranges, so that all workers stay busy until the end of the backup.

The split keys are the first keys of the store's SST files, whose sizes estimate the data in between
without reading anything. The pieces cover the range exactly, and each gets its own files.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import DATA_PREFIX, TS_SIZE
from bkctl.regions.plan import BackupRange, to_raw_key
from bkctl.store.format.manifest import LiveFile
from bkctl.store.titan.manifest import BlobFileMeta

MIN_PIECE_SIZE = 64 << 20
_PIECES_PER_JOB = 8
_LAST_PIECES_PER_JOB = 4


def balance(
    ranges: Iterable[BackupRange],
    files: Iterable[LiveFile],
    jobs: int,
    min_piece_size: int = MIN_PIECE_SIZE,
    blobs: Sequence[BlobFileMeta] = (),
) -> list[BackupRange]:
    """Split large key ranges so that `jobs` workers get similar amounts of data, and return all
    ranges.

    Sizes are estimated from the SST `files` and their Titan blob files, `blobs`. Ranges with a
    content digest are not split, and nothing is split if there is only one job.
    """
    ranges = list(ranges)
    if jobs < 2:
        return ranges
    sizes = Sizes(files, blobs)
    inside = list(map(sizes.of, ranges))
    share = max(min_piece_size, sum(inside) // (jobs * _PIECES_PER_JOB))
    pieces: list[BackupRange] = []
    left = sum(inside)
    for brange, size in zip(ranges, inside, strict=True):
        # Pieces get smaller towards the end, because the other workers idle during the last one.
        own_share = min(share, max(min_piece_size, left // (jobs * _LAST_PIECES_PER_JOB)))
        left -= size
        # Splitting a range would invalidate its content digest.
        count = 1 if brange.content else size // own_share
        pieces += _split(brange, sizes, size / count) if count > 1 else [brange]
    return pieces


class Sizes:
    """An estimator of how many bytes a store holds in a key range.

    Each SST file counts entirely at its first key. Titan blob files can overlap arbitrarily, so the
    size of each is divided evenly among the first keys of SST and blob files within its key range.
    """

    def __init__(self, files: Iterable[LiveFile], blobs: Sequence[BlobFileMeta]) -> None:
        ordered = sorted(
            [(file.smallest_key, file.size) for file in files]
            + [(blob.smallest_key, 0) for blob in blobs]
        )
        self.keys = [key for key, _ in ordered]
        spread = self._spread(blobs)
        sizes = (size + more for (_, size), more in zip(ordered, spread, strict=True))
        self._before = [0, *accumulate(sizes)]

    def _spread(self, blobs: Iterable[BlobFileMeta]) -> list[int]:
        rises = [0.0] * (len(self.keys) + 1)
        for blob in blobs:
            first = bisect_left(self.keys, blob.smallest_key)
            # Old Titan versions may not record a file's key range, so it can hold any key.
            last = bisect_right(self.keys, blob.largest_key) if blob.largest_key else len(self.keys)
            last = max(last, first + 1)
            rises[first] += blob.size / (last - first)
            rises[last] -= blob.size / (last - first)
        return [max(0, int(size)) for size in accumulate(rises[:-1])]

    def of(self, brange: BackupRange) -> int:
        """Estimate a key range's size in bytes, as the total size of the SST files that start in
        it.
        """
        return self.between(brange.data_start_key, brange.data_end_key)

    def between(self, start: bytes, end: bytes) -> int:
        """Estimate the bytes stored in [start, end), from the SST files whose
        first key is in it.
        """
        return self._before[bisect_left(self.keys, end)] - self._before[self._first(start)]

    def split_keys_within(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, int]]:
        """Yield the keys at which the key range (start, end) can be split, with size estimates.

        The keys are the first keys of SST files and blob files. Each estimate is the number of
        bytes from `start` to the key.
        """
        first = self._first(start)
        for number in range(bisect_right(self.keys, start), bisect_left(self.keys, end)):
            yield self.keys[number], self._before[number] - self._before[first]

    def _first(self, start: bytes) -> int:
        return bisect_left(self.keys, start)


def _split(brange: BackupRange, sizes: Sizes, piece_size: float) -> Iterator[BackupRange]:
    start, cut_at = brange.start_key, piece_size
    for data_key, before in sizes.split_keys_within(brange.data_start_key, brange.data_end_key):
        cut = _encoded_key(data_key, brange.is_raw)
        if before < cut_at or cut is None or cut <= start:
            continue
        yield replace(brange, start_key=start, end_key=cut)
        # Sizes are counted from the range's start, so that errors do not add up.
        start, cut_at = cut, (before // piece_size + 1) * piece_size
    yield replace(brange, start_key=start)


def _encoded_key(data_key: bytes, is_raw: bool) -> bytes | None:
    """Convert the first key of an SST file to a split key, encoded like a Region boundary.

    Return None if the key is not a valid user key.
    """
    if not data_key.startswith(DATA_PREFIX):
        return None
    key = data_key[1:] if is_raw else data_key[1:-TS_SIZE]
    try:
        return key if to_raw_key(key, is_raw) else None
    except CorruptionError:
        return None
