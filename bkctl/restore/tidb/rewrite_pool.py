"""Rewrites table IDs in worker processes, and ingests the resulting SST files concurrently."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future

from bkctl.errors import DamagedBackupError, StorageError, WorkerDiedError
from bkctl.process import heartbeat
from bkctl.process.pool import Emitted, JobLost, WorkerPool
from bkctl.process.threads import Threads
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile
from bkctl.restore.tidb.rewrite_worker import (
    PRELOAD,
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
        slices: Iterator[Slice],
        threads: Threads,
        load: Callable[[Sequence[RecordFile]], None],
        done: Callable[[Slice, SliceMade], None],
    ) -> None:
        """Replace the table IDs in backed-up keys with the new tables' IDs, and ingest the result.

        - `slices`: the jobs, one per key range. The next one is taken only when a worker is free.
        - `load`: ingests a batch of SST files that a worker wrote; it runs in `threads`.
        - `done`: called for each rewritten range, with its row count and size.

        On failure, terminate the workers and raise DamagedBackupError, StorageError,
        WorkerDiedError or the error from `load`.
        """
        loading: deque[Future[None]] = deque()
        has_more = True
        try:
            while has_more or self._pool.busy or loading:
                is_writing = has_more or self._pool.busy
                while loading and (
                    len(loading) > self._jobs or loading[0].done() or not is_writing
                ):
                    heartbeat.result_of(loading.popleft())
                while has_more and self._pool.free:
                    if (job := next(slices, None)) is None:
                        has_more = False
                    else:
                        self._pool.submit(job)
                if self._pool.busy:
                    loading += [threads.submit(load, files) for files in self._poll_workers(done)]
        except BaseException:
            self._pool.terminate()
            raise

    def _poll_workers(
        self, done: Callable[[Slice, SliceMade], None]
    ) -> Iterator[Sequence[RecordFile]]:
        """Poll the workers, and yield the batches of SST files written since the last call.

        `done` is called for each key range that a worker has finished rewriting.
        """
        for event in self._pool.wait(_POLL_SECONDS):
            if isinstance(event, JobLost):
                raise WorkerDiedError(
                    "cannot convert a table's rows to its new table ID in the cluster: "
                    f"{event.reason}"
                )
            if not isinstance(event, Emitted):
                continue
            message = event.event
            if isinstance(message, PieceMade):
                yield message.files
            elif isinstance(message, SliceMade):
                done(event.job, message)
            elif isinstance(message, SliceFailed):
                raise (DamagedBackupError if message.is_damage else StorageError)(message.what)
