"""Run the jobs of bkctl's subprocesses and threads synchronously, in the test process.

Starting them takes ten times as long as backing up a small store. Other tests cover crash isolation
and parallelism.
"""

from __future__ import annotations

import gc
import signal
import sys
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from multiprocessing.connection import wait as wait_ready
from pathlib import Path
from typing import Any

import pytest
import typer.main
import typer.testing

from bkctl.cli import app
from bkctl.errors import BkctlError
from bkctl.mvcc.scan import changed_files
from bkctl.process.threads import Threads
from bkctl.process.workers.helper import Helper
from bkctl.process.workers.pool import Emitted, JobDone, PoolEvent, WorkerPool
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.names import META_NAME, REPORT_NAME
from bkctl.repository.catalog.entries import summarize
from bkctl.store.snapshot import snapshot as view
from tests.support.soak import IS_SOAK

IN_USE: set[Path] = set()
"""The databases that this process has open, and that bkctl must treat as a running TiKV's."""

_left = [-1]
"""The number of jobs to run before SIGTERM is raised; negative for no signal."""


@contextmanager
def cut_off(jobs: int | None) -> Iterator[None]:
    """Raise SIGTERM after `jobs` jobs have run within the block, or never if it is None."""
    _left[0] = -1 if jobs is None else jobs
    try:
        yield
    finally:
        _left[0] = -1


@contextmanager
def inline() -> Iterator[None]:
    """Run all jobs synchronously within the block, and cache the CLI and backup metadata."""
    group = typer.main.get_command(app)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.testing, "_get_command", lambda _: group)
        # Make small stores take the same code path as large ones.
        patch.setattr(changed_files, "_MIN_DESCRIBED_BYTES", 0)
        patch.setattr("bkctl.mvcc.scan.changed_sections._MIN_SKETCHED_KEYS", 1)
        _replace(patch, {Helper: _Helper, WorkerPool: _Pool, Threads: _Threads})
        patch.setattr(view, "is_open", IN_USE.__contains__)
        patch.setattr(BackupDir, "read_report", _once(BackupDir.read_report, REPORT_NAME))
        patch.setattr(summarize, "_read_figures", _once(summarize._read_figures, META_NAME))
        yield


@pytest.fixture
def at_once() -> Iterator[None]:
    """Apply `inline` to a test that is not about processes or threads."""
    with inline():
        yield


@pytest.fixture
def one_process() -> Iterator[None]:
    """Run the jobs of subprocesses and workers in this process, except in `make soak`.

    Unlike `at_once`, this changes nothing else.
    """
    with pytest.MonkeyPatch.context() as patch:
        if not IS_SOAK:
            _replace(patch, {Helper: _Helper, WorkerPool: _Pool})
        yield


def _replace(patch: pytest.MonkeyPatch, stand_ins: dict[type, type]) -> None:
    for own, stand_in in stand_ins.items():
        for name, value in vars(stand_in).items():
            if callable(value) or isinstance(value, property):
                patch.setattr(own, name, value, raising=False)


class _Helper:
    """In-process replacements for the methods of `bkctl.process.workers.helper.Helper`."""

    _make: Callable[[], Any]

    def start(self) -> None:
        pass

    def ask(self, request: Any) -> Iterator[Any]:
        handler = self.__dict__.get("_handler") or self._make()
        self.__dict__["_handler"] = handler
        yield from handler(request)

    def close(self, *, wait: bool = True) -> None:
        self.__dict__.pop("_handler", None)


class _Pool:
    """Replacements for the methods of `WorkerPool`, which run one job at a time in this process."""

    _queue: deque[Any]
    _target: Any
    size: int

    def _busy(self) -> bool:
        return bool(self._queue)

    def _free(self) -> int:
        return max(0, self.size - len(self._queue))

    busy, free = property(_busy), property(_free)

    def adjust_with(self, new_size: int) -> None:
        self.size = new_size

    def warm_up(self, count: int) -> None:
        self.size = max(self.size, count)

    def submit(self, job: Any) -> None:
        self._queue.append(job)

    def cancel(self) -> None:
        self._queue.clear()

    def wait(self, timeout: float | None = None, also: object = ()) -> list[PoolEvent]:
        if not self._queue:
            return []
        _left[0] -= 1
        if _left[0] == -1:
            signal.raise_signal(signal.SIGTERM)
            return []
        job = self._queue.popleft()
        events: list[PoolEvent] = []
        rest = self._target(job, lambda event: events.append(Emitted(0, job, event)), _never)
        while rest is not None and not rest.tell():
            wait_ready([rest.fileno()])
        gc.enable()  # a job disables it in its worker
        return [*events, JobDone(0, job)]

    def dismiss(self) -> None:
        pass

    def close(self) -> None:
        self._queue.clear()
        if worker := sys.modules.get("bkctl.source.worker.main"):
            worker._opened.close()
        if checks := sys.modules.get("bkctl.verify.jobs.worker"):
            checks._database.close()
            checks._storage, checks._replayed = checks.OpenedStorage(), checks._OpenedReplay()
        if jobs := sys.modules.get("bkctl.restore.cluster.jobs.host_worker"):
            jobs._storage = jobs.OpenedStorage()
            jobs._connect.cache_clear()
            jobs._throttle.cache_clear()

    def terminate(self) -> None:
        self.close()


class _Threads:
    """Synchronous replacements for the methods of `bkctl.process.threads.Threads`."""

    def submit(self, call: Callable[..., Any], /, *args: Any, **options: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(call(*args, **options))
        except (BkctlError, OSError) as e:
            future.set_exception(e)
        return future


def _once(read: Callable[..., Any], file_name: str) -> Callable[..., Any]:
    """Return `read` with a cache that is valid until the backup's file `file_name` changes.

    Reading unchanged metadata again would take half the time of a small backup.
    """
    known: dict[object, Any] = {}

    def read_once(backup_dir: BackupDir, *args: object, **options: object) -> Any:
        if backup_dir._cipher is not None:  # The result depends on the key, and on other files.
            return read(backup_dir, *args, **options)
        root = str(backup_dir._storage.url).removeprefix("local://")
        path = Path(root, backup_dir.object_name(file_name))
        try:
            status = path.stat()
        except OSError:
            return read(backup_dir, *args, **options)
        state = status.st_ino, status.st_ctime_ns, status.st_size
        key = path, state, args, tuple(options.items())
        if key not in known:
            if len(known) > 1000:
                known.clear()
            known[key] = read(backup_dir, *args, **options)
        return known[key]

    return read_once


def _never() -> bool:
    return False
