"""Rewrites table IDs in worker processes, and ingests the resulting SST files concurrently."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future

from bkctl.errors import DamagedBackupError, StorageError, WorkerDiedError
from bkctl.process import heartbeat
from bkctl.process.job_loop import JobLoop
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

        def finish_steps(max_loading: int = self._jobs) -> None:
            """Report the ingested slices, waiting while over `max_loading` batches are left."""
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
                if isinstance(message, PieceMade):
                    steps.append(threads.submit(load, message.files))
                else:
                    steps.append((event.job.slice, message))
            finish_steps(0)
        except BaseException:
            self._pool.terminate()
            raise
