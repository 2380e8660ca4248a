"""Raise the soft limit on open files, which is often only 1,024 in SSH sessions and cron jobs."""

from __future__ import annotations

import resource

_WANTED = 1 << 16


def raise_open_file_limit() -> None:
    """Let this process and its children open many files and sockets, within the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _WANTED if hard == resource.RLIM_INFINITY else min(_WANTED, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
