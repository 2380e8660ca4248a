"""Rewrites tables under their new IDs in worker processes, and ingests the SST files meanwhile."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from msgspec import Struct

from bkctl.errors import (
    BkctlError,
    CorruptionError,
    DamagedBackupError,
    StorageError,
    WorkerDiedError,
)
from bkctl.process import heartbeat
from bkctl.process.job_loop import JobLoop
from bkctl.process.pool import Emitted, JobLost, WorkerPool
from bkctl.process.shortage import describe_failure
from bkctl.process.threads import Threads
from bkctl.repository.read.chain_excerpt import ChainExcerpt
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.cluster.host_worker import HostContext
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile, write_records
from bkctl.storage.base import Storage
from bkctl.storage.url import OpenedStorage, StorageSpec
from bkctl.tidb.rewrite.id_mapping import MovedPart

PRELOAD = "bkctl.restore.tidb.rewrite_worker"
# Rows are rewritten in groups that need about this much memory, whatever their column count.
_WORKING_BYTES = 8 << 20


class RewritePool:
    """A pool of worker processes that rewrite backed-up keys with new table and index IDs.

    Use it as a context manager.
    """

    def __init__(self, jobs: int) -> None:
        """Start `jobs` worker processes now, because forking is safe only before threads exist."""
        self._pool = WorkerPool(rewrite_slice, preload=PRELOAD)
        self._jobs = jobs
        self._pool.start_ahead(jobs)

    def __enter__(self) -> RewritePool:
        return self

    def __exit__(self, *error: object) -> None:
        self._pool.terminate()

    def move(
        self,
        slices: Iterator[LocalSlice],
        threads: Threads,
        load: Callable[[Sequence[RecordFile]], None],
        done: Callable[[Slice, SliceTotals], None],
    ) -> None:
        """Replace the table IDs in backed-up keys with the new tables' IDs, and ingest the result.

        - `slices`: the jobs, one per key range. The next one is taken only when a worker is free.
        - `load`: ingests a batch of SST files that a worker wrote; it runs in `threads`.
        - `done`: called for each range once it is ingested, with its row count and size.

        On failure, terminate the workers and raise DamagedBackupError, StorageError,
        WorkerDiedError or the error from `load`.
        """
        # A slice's totals follow all of its batches, and the steps are finished in order.
        steps: deque[Future[None] | tuple[Slice, SliceTotals]] = deque()

        def finish_steps(max_loading: int = self._jobs) -> None:
            """Call `done` for each ingested key range, in order.

            Wait for as long as more than `max_loading` batches of SST files are pending.
            """
            while steps:
                if isinstance(step := steps[0], tuple):
                    done(*step)
                elif step.done() or sum(isinstance(each, Future) for each in steps) > max_loading:
                    heartbeat.result_of(step)
                else:
                    return
                steps.popleft()

        try:
            for event in JobLoop(self._pool, each_round=finish_steps).run(slices):
                if isinstance(event, JobLost):
                    raise WorkerDiedError(
                        "cannot convert a table's rows to its new table ID in the cluster: "
                        f"{event.reason}"
                    )
                if not isinstance(event, Emitted):
                    continue
                if isinstance(message := event.event, SliceFailed):
                    raise (DamagedBackupError if message.is_damage else StorageError)(message.what)
                if isinstance(message, tuple):
                    steps.append(threads.submit(load, message))
                else:
                    steps.append((event.job.slice, message))
            finish_steps(0)
        except BaseException:
            self._pool.terminate()
            raise


class Slice(Struct, frozen=True):
    """One key range of a backed-up table, with either rows or the entries of one index.

    - `source`: the range as it is in the backup, and its files.
    - `part`: how to rewrite it.
    - `name`, `table_id`: the table's name in the backup, and its ID in the target cluster.

    It has no table definitions, because those grow with the number of partitions.
    """

    source: ChainExcerpt
    part: MovedPart
    name: str
    table_id: int


class LocalSlice(Struct, frozen=True):
    """A job that writes a backed-up key range with new table IDs into SST files in `folder`.

    No other job may use that directory.

    `ts` is the commit timestamp of the records. It is taken as late as possible, because a backup
    of the target cluster between that timestamp and the ingestion would miss them.
    """

    slice: Slice
    storage: StorageSpec
    ts: int
    folder: Path


class SliceTotals(Struct, frozen=True):
    """The row count of a restored key range, which is 0 for index entries, and its bytes."""

    rows: int
    size: int


class SliceFailed(Struct, frozen=True):
    """A worker's message that it could not rewrite a key range with the new table IDs.

    `what` is the error message. `is_damage` is True if the cause is a corrupt backup.
    """

    what: str
    is_damage: bool


_storage = OpenedStorage()


def rewrite_slice(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Write a backed-up key range with new table IDs into SST files, in a worker process.

    Emit a tuple for each batch of files, which the receiver must ingest together and then delete.
    Finally emit SliceTotals or SliceFailed.
    """
    try:
        job.folder.mkdir()
        storage = _storage.get(job.storage)
        emit(_rewrite(job.slice, storage, job.ts, job.folder, emit))
    except (BkctlError, OSError, MemoryError) as e:
        what = str(e) if isinstance(e, BkctlError) else describe_failure(e)
        emit(SliceFailed(what, isinstance(e, CorruptionError)))


def load_slices(host: HostContext, slices: Sequence[Slice]) -> list[SliceTotals]:
    """Rewrite backed-up key ranges with new table IDs, and ingest them from a cluster host.

    Each range gets a new commit timestamp. Return the row count and size of each range.
    """
    tso = host.loader.stores.pd.tso
    return [
        _rewrite(each, host.storage, tso(), host.folder, host.loader.load_all) for each in slices
    ]


def _rewrite(
    job: Slice,
    storage: Storage,
    ts: int,
    folder: Path,
    on_files: Callable[[tuple[RecordFile, ...]], None],
) -> SliceTotals:
    def write(batches: Iterator[PairBatch]) -> None:
        for files in write_records(batches, ts, folder):
            on_files(files)

    return move_slice(job, storage, write)


def move_slice(
    job: Slice, storage: Storage, write: Callable[[Iterator[PairBatch]], None]
) -> SliceTotals:
    """Read a backed-up key range, replace its table and index IDs, and pass the data to `write`.

    `write` must consume all batches. Return the range's row count and size.
    """
    heartbeat.note(f"table {job.name}")
    part, pairs, size = job.part, 0, 0
    step = _WORKING_BYTES // (part.memory_per_pair + 1) + 1

    def moved() -> Iterator[PairBatch]:
        nonlocal pairs, size
        for batch in job.source.batches(storage):
            pairs, size = pairs + len(batch), size + batch.size
            for first in range(0, len(batch), step):
                heartbeat.beat()
                some = batch.slice(first, first + step)
                yield PairBatch.of_columns(part.moved_keys(some.keys), part.renumber(some.values))

    write(moved())
    return SliceTotals(pairs if part.has_rows else 0, size)
