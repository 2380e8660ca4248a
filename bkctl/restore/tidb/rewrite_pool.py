"""Rewrites table IDs in worker processes, and ingests the resulting SST files concurrently."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any

from bkctl.errors import DamagedBackupError, StorageError, WorkerDiedError
from bkctl.process import heartbeat
from bkctl.process.pool import Emitted, JobLost, WorkerPool
from bkctl.process.threads import Threads
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile
from bkctl.restore.tidb.rewrite_worker import (
    PRELOAD,
    LocalSlice,
    PieceMade,
    Slice,
    SliceFailed,
    SliceMade,
    rewrite_slice,
)

_POLL_SECONDS = 0.2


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
        done: Callable[[Slice, SliceMade], None],
    ) -> None:
        """Replace the table IDs in backed-up keys with the new tables' IDs, and ingest the result.

        - `slices`: the jobs, one per key range. The next one is taken only when a worker is free.
        - `load`: ingests a batch of SST files that a worker wrote; it runs in `threads`.
        - `done`: called for each range once it is ingested, with its row count and size.

        On failure, terminate the workers and raise DamagedBackupError, StorageError,
        WorkerDiedError or the error from `load`.
        """
        # A slice's totals follow all of its batches, and the steps are finished in order.
        steps: deque[Future[None] | tuple[Slice, SliceMade]] = deque()
        has_more = True
        try:
            while has_more or self._pool.busy or steps:
                while steps:
                    if isinstance(step := steps[0], tuple):
                        done(*step)
                    elif self._must_wait(steps, has_more=has_more) or step.done():
                        heartbeat.result_of(step)
                    else:
                        break
                    steps.popleft()
                while has_more and self._pool.free:
                    if (job := next(slices, None)) is None:
                        has_more = False
                    else:
                        self._pool.submit(job)
                for job, message in self._poll_workers():
                    is_piece = isinstance(message, PieceMade)
                    steps.append(
                        threads.submit(load, message.files) if is_piece else (job.slice, message)
                    )
        except BaseException:
            self._pool.terminate()
            raise

    def _must_wait(self, steps: Iterable[object], *, has_more: bool) -> bool:
        """Return whether enough batches are being ingested, or no more will be written."""
        loading = sum(isinstance(step, Future) for step in steps)
        return loading > self._jobs or not (has_more or self._pool.busy)

    def _poll_workers(self) -> Iterator[tuple[LocalSlice, Any]]:
        """Yield each PieceMade and SliceMade that has arrived, with its job."""
        for event in self._pool.wait(_POLL_SECONDS) if self._pool.busy else ():
            if isinstance(event, JobLost):
                raise WorkerDiedError(
                    "cannot convert a table's rows to its new table ID in the cluster: "
                    f"{event.reason}"
                )
            if not isinstance(event, Emitted):
                continue
            if isinstance(failure := event.event, SliceFailed):
                raise (DamagedBackupError if failure.is_damage else StorageError)(failure.what)
            yield event.job, event.event
