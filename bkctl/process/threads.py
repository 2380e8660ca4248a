"""Provides a thread pool that continues with fewer threads if no more can be started."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from bkctl.process.shortage import NoThreadError


class Threads(ThreadPoolExecutor):
    """A thread pool that continues with fewer threads if the system cannot start more.

    `submit` raises NoThreadError only if the pool has no thread at all.
    """

    def _adjust_thread_count(self) -> None:
        try:
            super()._adjust_thread_count()
        except RuntimeError:
            # "can't start new thread": the task waits for one of the existing threads.
            if not self._threads:
                raise NoThreadError from None
