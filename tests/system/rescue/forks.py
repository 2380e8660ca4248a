"""Run functions and bkctl commands in forked processes, so that a crash or a hang ends only those.

The caller must have a single thread. Forking saves the second that importing bkctl takes.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import pkgutil
import signal
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Sequence
from multiprocessing.connection import wait as wait_ready
from pathlib import Path

from msgspec import Struct

import bkctl
from bkctl import __main__ as program
from bkctl.process import processes
from tests.support.pidfd import pidfd_open

TIMEOUT = 120.0
"""The seconds after which a command counts as hung."""

_UNUSED = (
    "bkctl.remote.dask",
    "bkctl.remote.topology",
    "bkctl.bench",
    "bkctl.codec.proto",
    "bkctl.commands.bench",
    "bkctl.commands.restore",
    "bkctl.export",
    "bkctl.restore",
    "bkctl.storage.azure",
    "bkctl.storage.gcs",
    "bkctl.storage.s3",
    "bkctl.clients",
)
"""Modules that a rescue does not need. Each loaded module makes a fork slower."""


class Outcome(Struct, frozen=True):
    """How a command ended. `exit` is negative for a signal, and None if the command hung."""

    exit: int | None
    stdout: str
    stderr: str

    @property
    def has_crashed(self) -> bool:
        return (self.exit or 0) < 0 or "Traceback (most recent call last)" in self.stderr

    @property
    def last_words(self) -> str:
        return " | ".join(self.stderr.strip().splitlines()[-3:])[-600:]


def preload() -> None:
    """Import what the commands need, so that no forked process has to."""
    for module in pkgutil.walk_packages(bkctl.__path__, "bkctl."):
        if not module.name.startswith(_UNUSED):
            importlib.import_module(module.name)
    for name in ("multiprocessing.popen_fork", "tomllib"):
        importlib.import_module(name)


def fork(work: Callable[[], object]) -> int:
    """Start `work` in a child process, and return its ID. An exception is exit code 1."""
    sys.stdout.flush()
    sys.stderr.flush()
    if child := os.fork():
        return child
    code = 1
    try:
        work()
        code = 0
    except SystemExit as e:
        code = e.code if isinstance(e.code, int) else int(e.code is not None)
    except BaseException:  # noqa: BLE001 - printed as the interpreter would
        traceback.print_exc()
    finally:
        try:
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(code)


def run_bkctl(arguments: Sequence[str], folder: Path, label: str) -> Outcome:
    """Run bkctl in `folder` with one worker, and without the user's configuration."""

    def run() -> None:
        _isolate(folder)
        sys.argv = ["bkctl", *arguments]
        sys.modules["__main__"] = program  # A spawned worker imports the main module.
        processes.can_fork = _has_only_python_threads
        program.main()

    return run_captured(run, folder, label)


def spawn_bkctl(arguments: Sequence[str], folder: Path, label: str) -> Outcome:
    """Do as `run_bkctl` does, but in a new interpreter, so that the caller may have threads."""

    def run() -> None:
        _isolate(folder)
        os.environ["PYTHONPATH"] = str(Path(bkctl.__file__).parents[1])
        os.execv(sys.executable, [sys.executable, "-m", "bkctl", *arguments])

    return run_captured(run, folder, label, 3 * TIMEOUT)


def _isolate(folder: Path) -> None:
    for name in [name for name in os.environ if name.startswith(("BKCTL_", "SSH_AUTH_SOCK"))]:
        del os.environ[name]
    os.environ.update(BKCTL_JOBS="1", BKCTL_PRIORITY="normal")
    os.environ.update(HOME=str(folder), XDG_CONFIG_HOME=str(folder))
    os.environ["TMPDIR"] = tempfile.tempdir = str(folder)


def _has_only_python_threads() -> bool:
    """Let a command fork despite its heartbeat threads, because a spawn takes a second."""
    return len(os.listdir("/proc/self/task")) == threading.active_count()


def run_captured(
    work: Callable[[], object], folder: Path, label: str, timeout: float = TIMEOUT
) -> Outcome:
    """Run `work` in its own process group, with its output in `label`.out and `label`.err."""
    outputs = folder / f"{label}.out", folder / f"{label}.err"

    def run() -> None:
        os.setsid()
        os.chdir(folder)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        for descriptor, path in enumerate(outputs, 1):
            os.dup2(os.open(path, os.O_WRONLY | os.O_APPEND), descriptor)
        work()

    for path in outputs:
        path.write_bytes(b"")
    child = fork(run)
    ended = pidfd_open(child)
    try:
        has_ended = bool(wait_ready([ended], timeout))
    finally:
        os.close(ended)
        # The child has not been waited for, so no other process can have its ID yet.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        os.kill(child, signal.SIGKILL)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    stdout, stderr = (path.read_text(errors="replace") for path in outputs)
    return Outcome(code if has_ended else None, stdout, stderr)
