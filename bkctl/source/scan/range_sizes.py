"""Split and join the planned ranges, so that the workers get similar amounts of data."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import batched

from msgspec.structs import replace

from bkctl.keys import KeyRange, KeySet
from bkctl.regions.plan import BackupRange
from bkctl.regions.spans import group_by_store
from bkctl.source.dispatch.coalesce_ranges import JoinedRange, join, members_of
from bkctl.source.dispatch.digest_ranges import cut_by_contents, cut_by_sums, divide_outgrown
from bkctl.source.dispatch.split_ranges import Sizes, balance, subdivided
from bkctl.source.model.context import Reading, ReadPlan, RunContext
from bkctl.source.worker.messages import ScanTask

# The report is not encrypted, and each split of a range adds a user key to it.
_MIN_ENCRYPTED_PIECE_SIZE = 64 << 20
_MIN_RENEWED_PIECE_SIZE = 256 << 10
# Smaller pieces of a Region depend on the number of workers, and are no sign of growth.
_MIN_GROWN_PIECE_SIZE = 32 << 20
# Among fewer ranges in an SST file, the keys between two of them can cost more than a new scan.
_MIN_RANGES_IN_FILE, _MAX_JOINED = 32, 64


def with_file_sections(
    read: ReadPlan, reading: Reading, task: ScanTask, context: RunContext
) -> ReadPlan:
    """Return the plan with each large local SST file listed as several smaller sections.

    The sections give finer size estimates, so that a key range can be split inside a file.
    """
    if (reading.base.contents or reading.base.sums) and reading.split_factor <= 1:
        return read  # The ranges keep the bounds of the base backup's digests.
    if task.cipher is not None:
        return read  # The report would reveal keys from inside the files.
    reads = list(read.reads)
    for store_index, each in enumerate(reads):
        if not each.snapshot.place:
            files = subdivided(
                each.files, each.snapshot.db_dir, *_division(reading, task, store_index, context)
            )
            reads[store_index] = replace(each, files=files)
    return replace(read, reads=tuple(reads))


def _division(
    reading: Reading, task: ScanTask, store_index: int, context: RunContext
) -> tuple[int, int]:
    """Return (worker count, minimum bytes per subrange) for splitting a store's key ranges.

    `store_index` is the store's index. A running store's ranges are split even if there is only one
    worker: a finished range lets the snapshot close its files, and need not be scanned again if a
    new snapshot is taken.
    """
    jobs, piece_size = context.executor.jobs_in(store_index), reading.request.piece_size
    if task.cipher is not None:
        piece_size = max(piece_size, _MIN_ENCRYPTED_PIECE_SIZE)
    if not reading.stores.sources[store_index].is_live:
        return jobs, piece_size
    split_factor = max(1, reading.split_factor)
    return max(2, jobs) * split_factor, min(
        piece_size, max(_MIN_RENEWED_PIECE_SIZE, piece_size // split_factor)
    )


def balance_ranges(
    ranges: Iterable[BackupRange],
    read: ReadPlan,
    reading: Reading,
    task: ScanTask,
    context: RunContext,
) -> list[BackupRange]:
    """Resize the key ranges so that the workers get similar amounts of data.

    Large ranges are split, and small adjacent ones are joined. The new ranges are returned grouped
    by store.
    """
    found: list[BackupRange] = []
    # A range with a digest is not split, and may be too large to finish on one snapshot.
    keeps_digests = reading.split_factor <= 1
    joins = reading.request.batch_size is None and reading.split_factor <= 1
    for store_index, own in enumerate(group_by_store(ranges, len(read.reads))):
        files, blobs = read.reads[store_index].files, read.reads[store_index].blobs
        sizes = Sizes(files, blobs)
        jobs, piece_size = _division(reading, task, store_index, context)
        if reading.base.contents and keeps_digests:
            own = list(cut_by_contents(own, reading.base.contents))
        elif reading.base.sums and keeps_digests:
            fresh = balance(own, files, jobs, max(piece_size, _MIN_GROWN_PIECE_SIZE), blobs)
            cuts = sorted(each.data_start_key for each in join(fresh, sizes, jobs))
            fitted = cut_by_sums(own, reading.base.sums)
            own = list(divide_outgrown(fitted, cuts, sizes, reading.request.piece_size))
        parts = balance(own, files, jobs, piece_size, blobs)
        found += _across(reading.ignored, join(parts, sizes, jobs), sizes) if joins else parts
    return found


def _across(gaps: KeySet, ranges: Iterable[BackupRange], sizes: Sizes) -> Iterator[BackupRange]:
    """Join the ranges that have only `gaps` between them, and lie within the same SST files.

    If a joined range fails, its members are read again without the gaps.
    """
    runs: list[list[BackupRange]] = []
    for each in ranges:
        is_next = runs and gaps.has(KeyRange(runs[-1][-1].end_key, each.start_key))
        if not is_next or sizes.between(runs[-1][0].data_start_key, each.data_end_key):
            runs.append([])
        runs[-1].append(each)
    for run in runs:
        if len(run) < _MIN_RANGES_IN_FILE:
            yield from run
        else:
            members = (member for each in run for member in members_of(each))
            yield from map(JoinedRange.of, batched(members, _MAX_JOINED, strict=False))


def size_estimator(read: ReadPlan) -> Callable[[BackupRange], int]:
    """Return a function that estimates a key range's bytes in the store it is read from."""
    sizes = [Sizes(each.files, each.blobs) for each in read.reads]
    return lambda brange: sizes[brange.store_index].of(brange)
