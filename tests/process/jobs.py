"""Jobs for the pool's tests: they run in worker processes, so they are importable by name."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bkctl.process import heartbeat


def touch(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Leave a file named after the job."""
    Path(job).touch()
    emit(os.getpid())


def until_released(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Report that the job has started, then block until the test writes to the FIFO `job`."""
    emit(os.getpid())
    with open(job, "rb") as fifo:
        fifo.read(1)


def until_cancelled(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Work until told to stop."""
    emit("running")
    while not cancelled():
        pass
    emit("stopped")


def die(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Kill the worker process, as the out-of-memory killer would, if `job` asks for that."""
    emit(os.getpid())
    if job == "die":
        os.kill(os.getpid(), signal.SIGKILL)


class _Fifo:
    """Background work of a job, which finishes when the test writes to a FIFO."""

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)

    def fileno(self) -> int:
        return self._fd

    def tell(self) -> bool:
        try:
            return os.read(self._fd, 1) == b"x"
        except BlockingIOError:
            return False


def with_rest(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> _Fifo:
    """Return at once, with background work that lasts until the test writes to the FIFO `job`."""
    rest = _Fifo(job)
    emit(os.getpid())
    return rest


def hang(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Block forever, like a hung library call, if `job` asks for that."""
    heartbeat.note("/store/db")
    emit(os.getpid())
    if job == "hang":
        signal.pause()


def wait_for_long(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Block forever in `heartbeat.waiting()`, which exempts the worker from hang detection."""
    with heartbeat.waiting():
        emit(os.getpid())
        signal.pause()


def beat_elsewhere(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Start a thread that keeps sending heartbeats, like an upload thread, and then hang."""
    threading.Thread(target=_beat_for_ever, daemon=True).start()
    emit(os.getpid())
    signal.pause()


def _beat_for_ever() -> None:
    while True:
        heartbeat.beat()
        with heartbeat.waiting():
            os.sched_yield()
