"""Run a backup's ranges in local worker processes, which are started in advance."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from bkctl.keys import KeyRange
from bkctl.mvcc.scan.lock_watch import LockWatch
from bkctl.process.files.reads import IO_ERRNOS, names_if_any
from bkctl.process.workers.pool import PoolEvent, WorkerPool, started_pool
from bkctl.process.workers.worker import Rest
from bkctl.raft.histories import OldDisk
from bkctl.raft.open_store import OpenStore
from bkctl.raft.replayed_store import RaftSource
from bkctl.raft.salvaged_stores import open_salvaged_stores
from bkctl.raft.stores import Elect, Stores, current_options, open_stores
from bkctl.regions.plan import BackupRange
from bkctl.source.dispatch.executor import StoreJob
from bkctl.source.dispatch.untracked_ssts import check_untracked_ssts
from bkctl.source.worker.key_routes import NAME as ROUTES
from bkctl.source.worker.key_routes import encode_routes
from bkctl.source.worker.messages import RangeJob, ScanTask
from bkctl.storage.url import StorageSpec
from bkctl.store.open_store import SourceOptions
from bkctl.store.snapshot.probe_process import ask_reader


def run_range_job(
    job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]
) -> Rest | None:
    """Back up the key ranges of a job in a worker process, or run a `StoreJob`.

    The modules that do the work are imported here, so that the parent process need not load them.
    """
    if isinstance(job, StoreJob):
        job.run(job.job, emit, cancelled)
        return None
    from bkctl.source.worker.main import begin_job

    return begin_job(job, emit, cancelled)


def range_workers(count: int) -> contextlib.AbstractContextManager[WorkerPool]:
    """Return a context manager that starts `count` workers immediately and stops them on exit."""
    return started_pool(count, run_range_job, "bkctl.source.worker.main")


def check_store(source: RaftSource) -> None:
    """Raise CorruptionError if an open store has data that its MANIFEST does not list."""
    if not source.options.point_in_time:
        check_untracked_ssts(source)


def has_store_files(path: Path) -> bool:
    """Return whether a path is a store, however damaged, and not a mistake in the command."""
    try:
        names = [*names_if_any(path / "db"), *names_if_any(path)]
    except OSError as e:
        return e.errno in IO_ERRNOS  # The disk of a store has failed.
    return any(e.endswith(".sst") or e.startswith(("MANIFEST-", "OPTIONS-")) for e in names)


def list_undecided_keys(job: RangeJob, is_cancelled: Callable[[], bool]) -> list[KeyRange]:
    """Return the keys in the job's ranges whose locks cannot be resolved, from a subprocess."""
    source = job.task.snapshots[job.ranges[0][1].store_index].source
    return [keys for batch in ask_reader(_lock_finder, job, source, is_cancelled) for keys in batch]


def _lock_finder() -> Callable[[RangeJob], Iterator[list[KeyRange]]]:
    from bkctl.source.worker.undecided_locks import find_undecided_locks

    return find_undecided_locks


class LocalExecutor:
    """A runner of backup jobs in local worker processes, each of which can read any local store."""

    reaches_local_files = True

    def __init__(self, pool: WorkerPool, jobs: int, elect: Elect | None = None) -> None:
        """Create an executor that runs up to `jobs` backup jobs at once in the worker pool.

        If `elect` is set, it replaces the default method of selecting a replica of each Region.
        """
        self.pool = pool
        self._jobs = jobs
        self._elect = elect

    def electing(self, elect: Elect) -> LocalExecutor:
        """Return an executor on the same workers that selects Region replicas with `elect`."""
        return LocalExecutor(self.pool, self._jobs, elect)

    @property
    def busy(self) -> bool:
        return self.pool.busy

    @property
    def free(self) -> int:
        return self.pool.free

    def submit(self, job: Any) -> None:
        self.pool.submit(job)

    def cancel(self) -> None:
        self.pool.cancel()

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        return self.pool.wait(timeout)

    def share_file(self, path: Path) -> None:
        """Do nothing, because local workers can read the file where it is."""

    def add_file(self, stores: Stores, name: str, content: Iterable[bytes]) -> Path:
        own = [source for source in stores.sources if isinstance(source, RaftSource)]
        return next((each for each in own if each.is_encrypted), own[0]).add_file(name, content)

    def open_stores(
        self,
        options: Sequence[SourceOptions],
        is_cancelled: Callable[[], bool],
        *,
        selects_replicas: bool,
        allow_minority: bool,
        old: Sequence[OldDisk] = (),
    ) -> Stores:
        options, selects_replicas = current_options(options, old), selects_replicas or bool(old)
        if options[0].salvages:
            return open_salvaged_stores(
                options,
                is_cancelled,
                check_store,
                selects_replicas=selects_replicas,
                allow_minority=allow_minority,
            )
        stores = open_stores(
            options,
            is_cancelled,
            selects_replicas=selects_replicas,
            allow_minority=allow_minority,
            elect=self._elect,
            jobs=self._jobs,
        )
        try:
            for source in stores.own:
                check_store(source)
        except BaseException:
            stores.close()
            raise
        return stores

    def reopen_stores(
        self, earlier: Sequence[OpenStore], options: SourceOptions, is_cancelled: Callable[[], bool]
    ) -> Stores:
        own = [source.options for source in earlier if isinstance(source, RaftSource)]
        return self.open_stores(own, is_cancelled, selects_replicas=True, allow_minority=False)

    def watch_locks(self, source: OpenStore) -> LockWatch:
        assert isinstance(source, RaftSource)
        return LockWatch(source.options, source.mark)

    def jobs_in(self, store_index: int) -> int:
        return self._jobs

    def room_in(self, store_index: int) -> int:
        return self.pool.free

    def staff(self, parts: int) -> int:
        jobs = max(1, min(self._jobs, parts))
        self.pool.adjust_with(jobs)
        return jobs

    def route_locks(
        self,
        task: ScanTask,
        ranges: Sequence[BackupRange],
        stores: Stores,
        routes: Sequence[BackupRange] | None,
    ) -> ScanTask:
        """Tell the workers which store to consult for the status of each key's transaction.

        `routes` are key ranges that each name such a store. They are written to a file, and the
        workers' settings (`task`) are returned with that file's path. If `routes` is None, `task`
        is returned unchanged.
        """
        if routes is None:
            return task
        return replace(task, routes=self.add_file(stores, ROUTES, encode_routes(routes)))

    def find_undecided_keys(
        self, task: ScanTask, ranges: Sequence[BackupRange], is_cancelled: Callable[[], bool]
    ) -> list[KeyRange]:
        return list_undecided_keys(RangeJob(task, tuple(enumerate(ranges))), is_cancelled)

    def readers_of(self, storage: StorageSpec) -> list[int]:
        return [0]  # All stores share the workers.

    def abandon(self) -> None:
        self.pool.terminate()

    def dismiss(self) -> None:
        self.pool.dismiss()


@contextlib.contextmanager
def backup_workers(count: int, *, starts_now: bool = True) -> Iterator[LocalExecutor]:
    """Yield an executor for `count` worker processes, and stop them on exit.

    Without `starts_now`, they start only when they get jobs.
    """
    with range_workers(count if starts_now else 0) as pool:
        yield LocalExecutor(pool, count)
