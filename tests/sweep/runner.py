"""Run bkctl in forks of this process, which has already imported it."""

import contextlib
import ctypes
import gc
import importlib
import os
import pkgutil
import shlex
import signal
import sys
import threading
import time
import traceback
from functools import cache
from multiprocessing.connection import wait as wait_ready
from pathlib import Path
from typing import NamedTuple

from tests.support.pidfd import pidfd_open

HANG, HOOK_RAN = "hang", "the hook has run"
_HANG_SECONDS = 100
_REMOTE = "clients", "gcs", "_grpc", "cluster", "restore.tidb", "restore.reset", "to_tidb", "cloud"
_UNUSED = "bench", "remote", "history", "doctor", "s3", "azure", "arrow", "relay"


class Run(NamedTuple):
    """An exit code, the output, and the logged calls as (call, path, stack ID, stack)."""

    code: int | str
    said: str
    calls: list


def preload(*, with_clients):
    """Import bkctl's modules, and shorten its pauses between retries."""
    import bkctl
    from bkctl import cli
    from bkctl.process.deadline import Deadline
    from bkctl.storage.retry import RetryStorage

    skipped = _UNUSED if with_clients else _UNUSED + _REMOTE
    for module in pkgutil.walk_packages(bkctl.__path__, "bkctl."):
        if not any(word in module.name for word in skipped):
            importlib.import_module(module.name)
    cli._command = cache(cli._command)
    for name in ("backup", "restore", "verify", "export", "merge", "copy", "prune", "status"):
        cli._command(name)
    slept, wait = threading.local(), Deadline.wait

    def sleep(seconds):
        slept.total = getattr(slept, "total", 0) + 20 * seconds

    def hurried_wait(deadline, *arguments):
        deadline.extend(-deadline._seconds / 5)
        wait(deadline, *arguments)

    RetryStorage.__init__.__kwdefaults__.update(
        sleep=sleep, clock=lambda: time.monotonic() + getattr(slept, "total", 0)
    )
    Deadline.wait = hurried_wait
    gc.freeze()


def _hurry_after_hang(log):
    """Lower the limits for stalls in this process, as soon as a call hangs."""
    from bkctl.process import heartbeat, watchdog

    def look(*arguments, usual=watchdog.Watchdog.look, **named):
        if log.stat().st_size:
            heartbeat.SILENT_SECONDS = 1.0
            heartbeat.WAITING_SECONDS = watchdog.STALL_SECONDS = 2.0
        return usual(*arguments, **named)

    heartbeat.BEAT_SECONDS = watchdog.LOOK_SECONDS = 0.2
    watchdog.Watchdog.look = look


def run_bkctl(command, fault=None):
    """Run a command in the current directory. `fault` has the settings of `failcall.c`."""
    log, said = Path("../calls").absolute(), Path("../said")
    log.write_text("")
    Path(f"{log}.count").unlink(missing_ok=True)
    sys.stdout.flush()
    if not (pid := os.fork()):
        _become_bkctl(command, said, fault and {**fault, "log": log})
    ended = pidfd_open(pid)
    hangs = not wait_ready([ended], _HANG_SECONDS)
    os.close(ended)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    calls = [line.split("\t") for line in log.read_text(errors="replace").splitlines()]
    return Run(HANG if hangs else code, said.read_text(errors="replace"), calls)


def _become_bkctl(command, said, fault):
    code = 1
    try:
        os.setpgid(0, 0)
        output = os.open(said, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
        os.dup2(output, 1)
        os.dup2(output, 2)
        if fault and fault.get("hang"):
            _hurry_after_hang(fault["log"])
            os.environ["BKCTL_ON_FAILURE"] = f"echo {HOOK_RAN} >&2"
        if fault:
            os.environ.update({f"FAIL_{key.upper()}": str(value) for key, value in fault.items()})
            ctypes.CDLL(None).failcall_start()
        sys.argv = ["bkctl", *shlex.split(command)]
        sys.modules["__main__"] = sys.modules["bkctl.__main__"]
        sys.modules["__main__"].main()
    except SystemExit as e:
        code = e.code or 0
    except BaseException:  # noqa: BLE001 - The judge looks for the traceback.
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def in_fork(function, *arguments):
    """Return the text that `function` returns in a child, so that this process gets no threads."""
    reading, writing = os.pipe()
    sys.stdout.flush()
    if not (pid := os.fork()):
        try:
            with open(writing, "w") as answer:
                answer.write(str(function(*arguments)))
        except BaseException:  # noqa: BLE001 - The parent sees an empty answer.
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading) as answer:
        text = answer.read()
    os.waitpid(pid, 0)
    return text
