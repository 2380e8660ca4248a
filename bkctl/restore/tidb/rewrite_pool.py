"""Has worker processes write tables anew, and loads what they write while they go on."""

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
    make_slice,
)

_POLL_SECONDS = 0.2


class Movers:
    """A context manager; at its end the processes are gone."""

    def __init__(self, jobs: int) -> None:
        """Start processes now, while they can be forked: before there are threads."""
        self._pool = WorkerPool(make_slice, preload=PRELOAD)
        self._jobs = jobs
        self._pool.start_ahead(jobs)

    def __enter__(self) -> Movers:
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
        """Make all slices, and have `load` load each piece in `threads`; `done` is told of each.

        A slice is asked for when a process is free, and little is written that is not loaded yet.
        Raises DamagedBackupError, StorageError, WorkerDiedError, and what `load` raises; then no
        process writes any more.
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
                    loading += [threads.submit(load, files) for files in self._made(done)]
        except BaseException:
            self._pool.terminate()
            raise

    def _made(self, done: Callable[[Slice, SliceMade], None]) -> Iterator[Sequence[RecordFile]]:
        """What has been written since."""
        for event in self._pool.wait(_POLL_SECONDS):
            if isinstance(event, JobLost):
                raise WorkerDiedError(f"a table is not written anew: {event.reason}")
            if not isinstance(event, Emitted):
                continue
            told = event.event
            if isinstance(told, PieceMade):
                yield told.files
            elif isinstance(told, SliceMade):
                done(event.job, told)
            elif isinstance(told, SliceFailed):
                raise (DamagedBackupError if told.is_damage else StorageError)(told.what)
