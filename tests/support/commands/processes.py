"""Find the processes of a running command, and wait for their end."""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from multiprocessing.connection import wait as wait_ready
from pathlib import Path

from tests.support.pidfd import pidfd_open

END_TS = 440000000001000000


def members(session: int) -> dict[int, str]:
    """Return the command line of each running process in a Unix session, by process ID."""
    found = {}
    for path in Path("/proc").glob("[0-9]*"):
        try:
            fields = (path / "stat").read_text().rsplit(")", 1)[1].split()
            if int(fields[3]) == session and fields[0] != "Z":
                found[int(path.name)] = (path / "cmdline").read_text()
        except (OSError, IndexError):
            continue
    return found


def workers(session: int) -> list[int]:
    return [
        pid
        for pid, command in members(session).items()
        if "resource_tracker" not in command and pid != session
    ]


def wait_until_gone(session: int) -> None:
    deadline = time.monotonic() + 20
    while left := members(session):
        assert time.monotonic() < deadline, left
        with contextlib.suppress(ProcessLookupError):
            await_end(next(iter(left)), 20)


def let_run(process: subprocess.Popen[str], seconds: float) -> None:
    """Wait up to `seconds` for a process to exit, without reaping it, so signals remain safe."""
    await_end(process.pid, seconds)


def await_end(pid: int, seconds: float) -> None:
    """Wait up to `seconds` for a process to exit, without reaping it."""
    process = pidfd_open(pid)
    wait_ready([process], seconds)
    os.close(process)
