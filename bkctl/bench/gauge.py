"""Run a command and record the time and memory that it and its child processes use.

    python gauge.py RESULT COMMAND...

The file RESULT receives one JSON object: `code` (negative for a signal), `seconds` of wall-clock
time, `cpu` in seconds, and `peak`, the memory of the largest process in bytes. This is a standalone
script so that it stays small: until a child process calls exec, its peak memory includes its
parent's memory.

The kernel reports resource usage only for child processes that were waited for, so this script
adopts orphaned processes and waits for them. It kills all of them when it receives a stop signal or
when its own parent exits.
"""

import contextlib
import ctypes
import json
import os
import signal
import sys
import time
from types import FrameType
from typing import Any

_SET_DEATH_SIGNAL, _SET_CHILD_SUBREAPER = 1, 36
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# `ru_maxrss` is in bytes on macOS and in KiB on other systems.
_RSS_UNIT = 1 if sys.platform == "darwin" else 1024


def main() -> None:
    """Run `gauge.py RESULT COMMAND...`: execute COMMAND, and write its resource usage to RESULT.

    This script's exit code is 0 even if the command fails.
    """
    result, *command = sys.argv[1:]
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    if sys.platform == "linux":
        libc = ctypes.CDLL(None)
        libc.prctl(_SET_CHILD_SUBREAPER, 1)
        libc.prctl(_SET_DEATH_SIGNAL, signal.SIGTERM)
    start_time = time.perf_counter()
    # In its own process group, the command does not receive Ctrl-C; this script does, and kills it.
    pid = os.posix_spawnp(command[0], command, os.environ, setpgroup=0, setsigmask=())

    def stop(signum: int, frame: FrameType | None) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)

    for signum in _SIGNALS:
        signal.signal(signum, stop)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    _, status, usage = os.wait4(pid, 0)
    seconds = time.perf_counter() - start_time
    usages = [usage, *_wait_for_orphans()]
    measured = {
        "code": os.waitstatus_to_exitcode(status),
        "seconds": seconds,
        "cpu": sum(each.ru_utime + each.ru_stime for each in usages),
        "peak": max(each.ru_maxrss for each in usages) * _RSS_UNIT,
    }
    with open(result, "w", encoding="utf-8") as file:
        json.dump(measured, file)


def _wait_for_orphans() -> list[Any]:
    """Wait for the command's orphaned processes, and return their resource usage."""
    usages = []
    while True:
        try:
            usages.append(os.wait4(-1, 0)[2])
        except ChildProcessError:
            return usages


if __name__ == "__main__":
    main()
