"""Has the processes that a test starts in its own process forked from one that has all loaded.

A test's process has threads (xdist's, RocksDB's), behind which `bkctl.process.processes` spawns: a
second of loading for each process. Here a server of `multiprocessing`, which has no thread, forks
them instead (`tests.support.preloaded`). Environment and umask are the test's, as of a spawned
process. What is run as a command of its own, as users do, forks and spawns as ever.
"""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.process import BaseProcess
from typing import Any

import pytest

from bkctl.process import processes
from bkctl.process.pool import WorkerPool

_start = processes.start_shielded
_get_context = multiprocessing.get_context


def install() -> None:
    """From now on, until this process ends."""
    server: Any = _get_context("forkserver")
    # This module, too: pytest, which comes with it, took each process as long as a small backup.
    server.set_forkserver_preload([__name__, "tests.support.preloaded"])

    def context_of(method: str | None = None) -> Any:
        return server if method == "spawn" else _get_context(method)

    def start(
        target: Callable[..., None], args: tuple[Any, ...], name: str, **options: bool
    ) -> BaseProcess:
        umask = os.umask(0o077)
        os.umask(umask)
        return _start(_as_spawned, (dict(os.environ), umask, target, *args), name, **options)

    multiprocessing.get_context = context_of
    processes.start_shielded = start


@contextmanager
def spawned() -> Iterator[None]:
    """Within the block processes are spawned all the same, and so load what is there by then."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(multiprocessing, "get_context", _get_context)
        patch.setattr(processes, "start_shielded", _start)
        yield


def started(name: str = "bkctl-") -> list[int]:
    """The ids of the processes that run for this one, oldest first, with names that begin so."""
    running = [process for process in multiprocessing.active_children() if process.pid]
    return sorted(process.pid or 0 for process in running if process.name.startswith(name))


def worker_ids(pool: WorkerPool) -> list[int]:
    """Return the process IDs of a pool's workers."""
    return [worker.process.pid or 0 for worker in pool._workers]


def _as_spawned(
    environment: dict[str, str], umask: int, target: Callable[..., None], *args: Any
) -> None:
    os.environ.clear()
    os.environ.update(environment)
    os.umask(umask)
    target(*args)
