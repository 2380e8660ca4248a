"""Lower the CPU and I/O priority of a child process, so that it yields to TiKV."""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import time
from pathlib import Path

NICE = 10
GROUP_NICE = 19
"""Lower than `NICE`, because all of TiKV's threads share the weight of one group."""

_AUTOGROUPS = Path("/proc/sys/kernel/sched_autogroup_enabled")
_OWN_GROUP = Path("/proc/self/autogroup")
# Without privileges, the kernel accepts one change of any group's nice value in this time.
_GROUP_SECONDS = 0.1
_GROUP_TRIES = 300

# The numbers of the system calls ioprio_set and ioprio_get in a 64-bit Linux process.
_IOPRIO_CALLS = {
    "x86_64": (251, 252),
    "aarch64": (30, 31),
    "riscv64": (30, 31),
    "loongarch64": (30, 31),
    "ppc64le": (273, 274),
    "s390x": (282, 283),
}
_ONE_THREAD = 1
_CLASS_SHIFT = 13
_IDLE_CLASS = 3
_LOWEST_BEST_EFFORT = 2 << _CLASS_SHIFT | 7

# A starved process has waited for a core this long, and this many times as long as it has run.
# Some waiting is normal at a low priority, so only a worker that mostly waits is reported.
_STARVED_NANOSECONDS, _STARVED_RATIO = 10**10, 4

_may_lower = False


def are_workers_starved(proc: Path = Path("/proc")) -> bool:
    """Return whether a descendant of this process has a low priority, and hardly gets to run."""
    children: dict[int, list[int]] = {}
    starved = set()
    for path in proc.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has ended, or the kernel keeps no times.
            fields = (path / "stat").read_bytes().rpartition(b")")[2].split()
            children.setdefault(int(fields[1]), []).append(int(path.name))
            if int(fields[16]) >= NICE:
                ran, waited = map(int, (path / "schedstat").read_bytes().split()[:2])
                if waited > max(_STARVED_NANOSECONDS, _STARVED_RATIO * ran):
                    starved.add(int(path.name))
    left = children.pop(os.getpid(), [])
    while left and left[-1] not in starved:
        left.extend(children.pop(left.pop(), []))
    return bool(left)


def allow_lowering() -> None:
    """Let `lower` take effect in this process, which must be a child process of bkctl.

    The main process keeps its priority. It competes with TiKV when it takes a store snapshot, and a
    process cannot raise its priority again.
    """
    global _may_lower
    _may_lower = True


def lower() -> None:
    """Give all threads of this child process a low CPU and I/O priority; never raise either.

    Threads that start later inherit the priorities. If the system refuses a change, the process
    continues with the priority that it has.
    """
    global _may_lower
    if not _may_lower:
        return
    _may_lower = False
    for thread in _threads():
        # The thread may have ended, or a sandbox may forbid the call.
        with contextlib.suppress(OSError):
            if os.getpriority(os.PRIO_PROCESS, thread) < NICE:
                os.setpriority(os.PRIO_PROCESS, thread, NICE)
            # It keeps its share, but preempts none of TiKV's threads when its read has finished.
            if sys.platform == "linux" and os.sched_getscheduler(thread) == os.SCHED_OTHER:
                os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))
        _lower_io(thread)
    # The kernel may have no autogroups, or a sandbox may forbid the change.
    with contextlib.suppress(OSError):
        _lower_group()


def _lower_group() -> None:
    """Move this process into an autogroup of its own, with a low priority.

    With autogroups, each session gets an equal share of the CPU, and a thread's nice value counts
    only within its session, which is not TiKV's. The user's session must keep its priority.
    """
    if _AUTOGROUPS.read_text().strip() != "1":
        return
    with _OWN_GROUP.open("r+b", buffering=0) as group:
        if group.read().endswith(b" nice %d\n" % GROUP_NICE):
            return
        os.setsid()
        for _ in range(_GROUP_TRIES):
            try:
                os.write(group.fileno(), b"%d" % GROUP_NICE)
                return
            except BlockingIOError:
                time.sleep(_GROUP_SECONDS)


def _threads() -> list[int]:
    """Return the IDs of this process's threads; Linux keeps the priorities for each thread."""
    try:
        return [int(name) for name in os.listdir("/proc/self/task")]
    except OSError:  # Without /proc, only the calling thread is known.
        return [0]


def _lower_io(thread: int) -> None:
    system = os.uname()
    calls = _IOPRIO_CALLS.get(system.machine)
    if calls is None or system.sysname != "Linux" or sys.maxsize < 1 << 32:
        return
    set_call, get_call = calls
    syscall = ctypes.CDLL(None).syscall
    if syscall(get_call, _ONE_THREAD, thread) >> _CLASS_SHIFT != _IDLE_CLASS:
        syscall(set_call, _ONE_THREAD, thread, _LOWEST_BEST_EFFORT)
