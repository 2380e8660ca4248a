"""Provides the only thread pool, so that no caller's wait for a thread passes for a stall."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait  # noqa: TID251
from typing import Any

from bkctl.process import heartbeat, progress
from bkctl.process.shortage import NoThreadError


class _Awaited[T](Future[T]):
    def result(self, timeout: float | None = None) -> T:
        while timeout is None and not self.done():
            wait([self], heartbeat.BEAT_SECONDS)
            heartbeat.alive()
        found = super().result(timeout)
        progress.made()
        return found


class Threads(ThreadPoolExecutor):
    """A thread pool that continues with fewer threads if the system cannot start more.

    `submit` raises NoThreadError only if the pool has no thread at all. A worker that waits for a
    result sends heartbeats, and each result counts as progress.
    """

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future = super().submit(fn, *args, **kwargs)
        future.__class__ = _Awaited
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with heartbeat.waiting():
            super().shutdown(wait, cancel_futures=cancel_futures)

    def _adjust_thread_count(self) -> None:
        try:
            super()._adjust_thread_count()
        except RuntimeError:
            # "can't start new thread": the task waits for one of the existing threads.
            if not self._threads:
                raise NoThreadError from None
