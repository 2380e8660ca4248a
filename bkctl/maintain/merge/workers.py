"""Start the worker processes of a merge early, before the main process creates threads."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from bkctl.process.pool import WorkerPool, started_pool


def run_merge_job(job: Any, emit: Callable[[Any], None], cancelled: Callable[[], bool]) -> None:
    """Run one merge job in a worker process, importing the merge code only there."""
    from bkctl.maintain.merge.worker import run_portion

    run_portion(job, emit, cancelled)


def merge_workers(count: int) -> contextlib.AbstractContextManager[WorkerPool]:
    """Return a context manager that starts `count` merge workers and stops them on exit."""
    return started_pool(count, run_merge_job, "bkctl.maintain.merge.worker")
