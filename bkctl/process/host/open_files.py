"""Raise the soft limit on open files, which is often only 1,024 in SSH sessions and cron jobs."""

from __future__ import annotations

import contextlib
import os
import resource

# Some containers have a hard limit of a billion. Programs that close or allocate every possible
# descriptor would hang with it, so the limit goes beyond this only when a store needs that.
_AMPLE = 1 << 20

_inherited: int | None = None


def raise_open_file_limit() -> None:
    """Let this process and its children open as many files and sockets as the hard limit allows."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    raise_soft_limit(_AMPLE if hard == resource.RLIM_INFINITY else min(_AMPLE, hard))


def inherited_open_file_limit() -> int | None:
    """Return the soft limit that this process started with, or None if it was not raised."""
    return _inherited


def raise_soft_limit(wanted: int) -> None:
    """Raise the soft limit on open files to `wanted`, if it is lower and the system allows it."""
    global _inherited
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return
    # If the system refuses, the old limit stays, and is named once it is too low.
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        _inherited = _inherited or soft


def count_open_files() -> int:
    """Return the number of this process's descriptors, or 0 if it is unknown."""
    try:
        return len(os.listdir("/proc/self/fd"))
    except OSError:  # no /proc, or no descriptor to list it with
        return 0
