"""Determine the number of workers from `--jobs`, and notify the user if it is lowered."""

from __future__ import annotations

from bkctl.commands.framework.declare import notify
from bkctl.process.events import Listener, Listeners
from bkctl.process.host.capacity import cores, default_workers, free_memory
from bkctl.verdict.notice import routine

JOBS_PER_CORE = 4
"""More workers per core than this only compete for memory and CPU time."""


def default_jobs() -> int:
    """Return the default number of workers on this machine."""
    return default_workers(cores(), free_memory())


def bounded_jobs(requested_jobs: int | None, default: int | None = None) -> int:
    """Return the number of worker processes to use.

    `requested_jobs` is the value of --jobs. It is limited to four workers per CPU core, with a
    notice. Without --jobs, return `default` if it is set, and `default_jobs()` if not.
    """
    if requested_jobs is None:
        return default or default_jobs()
    if requested_jobs > (most := _bounded(requested_jobs)):
        notify(
            routine(
                f"--jobs {requested_jobs} is lowered to {most}, because bkctl runs at most "
                f"{JOBS_PER_CORE} workers per CPU core"
            )
        )
    return most


def with_job_count_notice(listener: Listener, requested_jobs: int | None) -> Listener:
    """Extend a progress listener to log a notice if --jobs exceeds the number of key ranges."""
    return (
        listener
        if requested_jobs is None
        else Listeners(listener, _FewTasksNotice(_bounded(requested_jobs)))
    )


def _bounded(requested_jobs: int) -> int:
    return min(requested_jobs, JOBS_PER_CORE * cores())


class _FewTasksNotice(Listener):
    def __init__(self, requested_jobs: int) -> None:
        self._requested_jobs, self._has_notified = requested_jobs, False

    def started(self, total_ranges: int, approximate_keys: int | None, jobs: int) -> None:
        if 0 < total_ranges < self._requested_jobs and not self._has_notified:
            self._has_notified = True
            tasks = "1 task" if total_ranges == 1 else f"{total_ranges} tasks"
            notify(
                routine(
                    f"--jobs {self._requested_jobs} is lowered to {total_ranges}: the plan has "
                    f"only {tasks}, so more workers would be idle"
                )
            )
