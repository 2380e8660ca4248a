"""Find out how many CPU cores and how much memory this process may use, also in a container."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

_OWN_GROUPS, _GROUPS = Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")
_MEMORY_INFO = Path("/proc/meminfo")
_MOST_BACKUP_THREADS = 8
# A worker usually takes under half of this, and up to 64 MiB more for the chain's downloads. The
# rest stays with TiKV and its page cache.
_MEMORY_PER_WORKER = 1 << 30


def cores() -> int:
    """Return the number of CPU cores that this process may use. A CPU quota is rounded up."""
    counts = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()]
    for folder in _groups("cpu"):
        match _numbers(folder, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota, period]:
                counts.append(-(-quota // period))
    return min(count or 1 for count in counts)


def memory() -> int:
    """Return the bytes of memory that this process and its children may use together."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for folder in _groups("memory"):
        limits += _numbers(folder, "memory.max", "memory.limit_in_bytes")
    return min(limits)


def free_memory() -> int:
    """Return the bytes that new processes can take without swapping or reaching a limit."""
    free = [memory(), *(kib << 10 for kib in _named(_MEMORY_INFO, "MemAvailable:"))]
    for folder in _groups("memory"):
        limits = _numbers(folder, "memory.max", "memory.high", "memory.limit_in_bytes")
        used = sum(_numbers(folder, "memory.current", "memory.usage_in_bytes"))
        # In version 1, only the totals include the groups below.
        stat, cache = folder / "memory.stat", "(?:in)?active_file"
        cached = sum(_named(stat, f"total_{cache}") or _named(stat, cache))
        free += (limit - max(0, used - cached) for limit in limits)
    return max(0, min(free))


def backup_threads(core_count: float) -> int:
    """Return the default of TiKV's `backup.num-threads`: half the cores, from 1 to 8."""
    return max(1, min(_MOST_BACKUP_THREADS, int(core_count / 2)))


def default_workers(core_count: int, free_bytes: int, stores: int = 1) -> int:
    """Return the workers for each of the `stores` that share a host's cores and free memory.

    They are as many as br has threads, if the memory allows it.
    """
    fitting = round(free_bytes / _MEMORY_PER_WORKER) // stores
    return max(1, min(backup_threads(core_count / stores), fitting))


def _named(path: Path, pattern: str) -> list[int]:
    """Return the numbers on those lines of a file whose first word matches `pattern`."""
    return [int(each) for each in re.findall(rf"^{pattern} +(\d+)", _text(path), re.MULTILINE)]


def _groups(controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and of its ancestors, of either version."""
    for line in _text(_OWN_GROUPS).splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or controller in controllers.split(","):
            own = Path(path.lstrip("/"))
            yield from (_GROUPS / controllers / each for each in (own, *own.parents))


def _numbers(folder: Path, *names: str) -> list[int]:
    """Return the numbers in these files, except for `max` and -1, which mean that there is none."""
    return [
        int(each) for name in names for each in _text(folder / name).split() if each.isdecimal()
    ]


def _text(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
