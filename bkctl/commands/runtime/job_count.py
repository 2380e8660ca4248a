"""Determine the number of workers from `--jobs`, and notify the user if it is lowered."""

from __future__ import annotations

from bkctl.commands.framework.declare import notify
from bkctl.process.events import Listener, Listeners
from bkctl.process.shortage import cores

MAX_DEFAULT_JOBS = 8
JOBS_PER_CORE = 4
"""More workers per core than this only compete for memory and CPU time."""


def default_jobs() -> int:
    """Return the default number of workers: half the usable CPU cores, from 1 to 8."""
    return max(1, min(MAX_DEFAULT_JOBS, cores() // 2))


def bounded_jobs(asked: int | None, default: int | None = None) -> int:
    """Return the number of worker processes to use.

    `asked` is the value of --jobs. It is limited to four workers per CPU core, with a notice.
    Without --jobs, return `default` if it is set, and `default_jobs()` if not.
    """
    if asked is None:
        return default or default_jobs()
    if asked > (most := _bounded(asked)):
        notify(
            f"--jobs {asked} is lowered to {most}, because bkctl runs at most {JOBS_PER_CORE} "
            "workers per CPU core"
        )
    return most


def with_job_count_notice(listener: Listener, asked: int | None) -> Listener:
    """Wrap a progress listener to tell the user if --jobs exceeds the number of tasks to run."""
    return listener if asked is None else Listeners(listener, _FewTasksNotice(_bounded(asked)))


def _bounded(asked: int) -> int:
    return min(asked, JOBS_PER_CORE * cores())


class _FewTasksNotice(Listener):
    def __init__(self, asked: int) -> None:
        self._asked, self._has_notified = asked, False

    def started(self, total_ranges: int, approximate_keys: int | None, jobs: int) -> None:
        if 0 < total_ranges < self._asked and not self._has_notified:
            self._has_notified = True
            tasks = "1 task" if total_ranges == 1 else f"{total_ranges} tasks"
            notify(f"--jobs {self._asked} is lowered to {total_ranges}: the plan has only {tasks}")
