"""Fork the workers of in-process commands from a server that has already imported bkctl.

A test process has threads (xdist's, RocksDB's), so `bkctl.process.processes` would spawn each
worker, which costs a second of imports. Instead, the single-threaded fork server of
`multiprocessing` forks them (see `tests.support.preloaded`). Like spawned processes, they get the
test's environment and umask. Commands that a test runs with `subprocess` are not affected.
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
from bkctl.process.workers.pool import WorkerPool

_start = processes.start_shielded
_get_context = multiprocessing.get_context


def install() -> None:
    """Use the fork server instead of spawning, until this process exits."""
    server: Any = _get_context("forkserver")
    # Preload this module too: it imports pytest, which takes as long as a small backup.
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
    """Bypass the fork server within the block, so that workers import their modules again."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(multiprocessing, "get_context", _get_context)
        patch.setattr(processes, "start_shielded", _start)
        yield


def started(name: str = "bkctl-") -> list[int]:
    """Return the sorted IDs of the running child processes whose names start with `name`."""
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
