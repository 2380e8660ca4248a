"""Split large ranges, so that all workers stay busy until the end of the backup.

The split keys are the first keys of the store's SST files, whose sizes estimate the data in between
without reading anything. Files that are too large for that are first divided with the help of their
index (`subdivided`). The pieces cover the range exactly, and each gets its own files.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import accumulate, pairwise
from operator import attrgetter
from pathlib import Path

from msgspec.structs import replace

from bkctl.errors import CorruptionError, LowSpaceError, StorageError
from bkctl.mvcc.format.keys import DATA_PREFIX, TS_SIZE
from bkctl.regions.plan import BackupRange, to_raw_key
from bkctl.store.datadir.snapshot_files import SnapshotFiles
from bkctl.store.format.manifest import LiveFile
from bkctl.store.titan.manifest import BlobFileMeta

MIN_PIECE_SIZE = 4 << 20
_PIECES_PER_JOB = 8
_LAST_PIECES_PER_JOB = 4
_SECTIONS_PER_PIECE = 2


def balance(
    ranges: Iterable[BackupRange],
    files: Iterable[LiveFile],
    jobs: int,
    min_piece_size: int = MIN_PIECE_SIZE,
    blobs: Sequence[BlobFileMeta] = (),
) -> list[BackupRange]:
    """Return all key ranges, with large ones split to give `jobs` workers similar loads.

    Sizes are estimated from the SST `files` and their Titan blob files, `blobs`. Ranges with a
    content digest are not split, and nothing is split if there is only one job.
    """
    ranges = list(ranges)
    if jobs < 2:
        return ranges
    sizes = Sizes(files, blobs)
    inside = list(map(sizes.of, ranges))
    pieces: list[BackupRange] = []
    shares = _piece_sizes(inside, jobs, min_piece_size)
    for brange, size, share in zip(ranges, inside, shares, strict=True):
        # Splitting a range would invalidate its content digest.
        count = 1 if brange.content else size // share
        pieces += _split(brange, sizes, size / count) if count > 1 else [brange]
    return pieces


def subdivided(
    files: Iterable[LiveFile], db_dir: Path, jobs: int, min_piece_size: int = MIN_PIECE_SIZE
) -> list[LiveFile]:
    """Return the SST `files` of a local store snapshot, with the large ones divided into sections.

    A section is described like a file, with its own first key and size, so that `balance` can split
    a range there. It is meant only for size estimates. In a large store, only the last files are
    divided, because earlier pieces are larger than a file.
    """
    files = sorted(files, key=attrgetter("smallest_key"))
    if jobs < 2:
        return files
    found: list[LiveFile] = []
    shares = _piece_sizes([file.size for file in files], jobs, min_piece_size)
    for file, share in zip(files, shares, strict=True):
        count = file.size * _SECTIONS_PER_PIECE // share
        found += _sections(file, db_dir, count) if file.size > share else [file]
    return found


def _piece_sizes(sizes: Sequence[int], jobs: int, least: int) -> Iterator[int]:
    """Yield, for each of the byte `sizes` in processing order, the size to split that data into.

    The results shrink towards the end, so that `jobs` workers finish at about the same time. No
    result is below `least` bytes.
    """
    left = sum(sizes)
    most = left // (jobs * _PIECES_PER_JOB)
    for size in sizes:
        # Pieces get smaller towards the end, because the other workers idle during the last one.
        yield max(least, min(most, left // (jobs * _LAST_PIECES_PER_JOB)))
        left -= size


def _sections(file: LiveFile, db_dir: Path, count: int) -> list[LiveFile]:
    """Divide an SST file into up to `count` sections with equally many data blocks."""
    # Imported late because it loads NumPy.
    from bkctl.store.scan.decoded_blocks import UnreadableError
    from bkctl.store.scan.table_cache import SstTable

    try:
        with closing(SstTable(SnapshotFiles(db_dir).open(file.name), file)) as table:
            count = min(count, len(table))
            blocks = [len(table) * number // count for number in range(1, count)]
            keys = [file.smallest_key, *map(table.first_key, blocks)]
            offsets = [0, *map(table.offset_of, blocks), file.size]
    except (UnreadableError, CorruptionError, LowSpaceError, StorageError):
        return [file]  # This affects only the balance; the scan reads the file and reports errors.
    return [
        replace(file, smallest_key=key, size=stop - start)
        for key, (start, stop) in zip(keys, pairwise(offsets), strict=True)
    ]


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
        """Estimate a key range's bytes as the total size of the SST files that start in it."""
        return self.between(brange.data_start_key, brange.data_end_key)

    def between(self, start: bytes, end: bytes) -> int:
        """Estimate the bytes stored in [start, end), from the SST files that start there."""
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
