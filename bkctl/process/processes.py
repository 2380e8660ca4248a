"""Starting worker processes: quickly, and so that they end with their parent and not before.

A process is forked while its parent has but one thread: it then finds all modules loaded, and
starts in milliseconds. Behind threads (RocksDB's, a progress display's) a fork could inherit a
lock that is never released; there it is spawned, which takes it a fresh interpreter.

Ctrl-C and a terminal's hanging up, which reach all processes of a terminal, are the parent's.
"""

from __future__ import annotations

import ctypes
import gc
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable
from multiprocessing import resource_tracker
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple

from bkctl.process.shortage import (
    NoThreadError,
    can_start_threads,
    is_memory_limited,
    starved,
    what_failed,
)

_SHIELDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_STDERR = 2
# EX_OSERR and EX_TEMPFAIL of sysexits.h: nothing else here ends with them.
_NO_MEMORY, _NO_THREAD = 71, 75
_WANTS: dict[int | None, MemoryError | NoThreadError] = {
    _NO_MEMORY: MemoryError(),
    _NO_THREAD: NoThreadError(),
}
# 127 is glibc's, where a new thread's own data finds no room.
_ABORTS = (-signal.SIGABRT, 127)
_CRASHES = frozenset({signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV})
# More than RocksDB starts for a store.
_MANY_THREADS = 32

_life: tuple[int, int] | None = None
"""The pipe that forked processes watch: all its writing ends are gone when this process is."""


def can_fork() -> bool:
    """Whether this process has a single thread, those of libraries counted."""
    try:
        return len(os.listdir("/proc/self/task")) == 1
    except OSError:  # no /proc
        return False


def start_shielded(target: Callable[..., None], args: tuple[Any, ...], name: str) -> BaseProcess:
    """Start a process with signals blocked, so that it cannot die of one before it is ready.

    Nor can a signal's error leave a process behind that is half started, and known to nobody.
    `target` is a module-level function that calls `begin` first thing. The process is a daemon.
    """
    global _life
    # Anew for each: between two starts, threads may have come.
    if can_fork():
        context: Any = multiprocessing.get_context("fork")
        # What is loaded is not looked through for garbage in each process again.
        gc.freeze()
        _life = _life or os.pipe()
    else:
        context = multiprocessing.get_context("spawn")
        # Its own start, which the first process brings about, would unblock the signals again.
        resource_tracker.ensure_running()
    whole = (target, *args)
    process: BaseProcess = context.Process(target=_run, args=whole, name=name, daemon=True)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SHIELDED)
    try:
        process.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    return process


def _run(target: Callable[..., None], *args: Any) -> None:
    try:
        target(*args)
    except Exception as e:
        _end_if_starved(e)
        raise


def _end_if_starved(error: BaseException | None) -> None:
    """End the process for want of memory: its rest would fail, too, and in many lines."""
    if error is not None and (want := starved(error)) is not None:
        os._exit(_NO_THREAD if isinstance(want, NoThreadError) else _NO_MEMORY)


def begin() -> None:
    """In a started process: leave what a terminal sends to the parent, and end when that does.

    SIGTERM ends it from here on, without a word.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SHIELDED)
    _silence_libraries()
    if is_memory_limited():
        _abort_with_threads()
    threading.excepthook = _end_with_thread
    watch = threading.Thread(target=_end_with, args=(_parent(),), name="parent-watch", daemon=True)
    try:
        watch.start()
    except RuntimeError:  # "can't start new thread"
        raise NoThreadError from None


def _silence_libraries() -> None:
    """Let what libraries write on stderr as they crash go nowhere; Python's own errors still come.

    How a process ended is told by its parent, in one line.
    """
    try:
        if sys.stderr.fileno() != _STDERR:
            return
        stderr = os.dup(_STDERR)
        null = os.open(os.devnull, os.O_WRONLY)
    except (OSError, ValueError, AttributeError):
        return  # closed, or none at all
    sys.stderr = os.fdopen(stderr, "w", buffering=1, errors="backslashreplace")
    os.dup2(null, _STDERR)
    os.close(null)


def _end_with_thread(args: threading.ExceptHookArgs) -> None:
    """Others of the process may wait for what the thread was to do."""
    _end_if_starved(args.exc_value)
    threading.__excepthook__(args)


def _abort_with_threads() -> None:
    """Abort if a thread dies at its start, as for want of memory: who started it waits for ever.

    Python tells that to a hook, in a thread that may lack the memory to run any of Python's code.
    """
    abort = ctypes.CDLL(None).abort
    abort.argtypes = [ctypes.py_object]
    sys.unraisablehook = abort


class ProcessExit(NamedTuple):
    """How a process ended, in words for a message; `is_crash`: a library made it, on what it read.

    A library that aborts where memory or threads are scarce proves nothing of what it read.
    """

    how: str
    is_crash: bool


def ending_of(exitcode: int | None) -> ProcessExit:
    """How a process ended that has `exitcode`, as Python gives it."""
    if exitcode in _WANTS:
        return ProcessExit(what_failed(_WANTS[exitcode]), is_crash=False)
    known = {member.value: member.name for member in signal.Signals}
    if exitcode is None or exitcode >= 0:
        how = f"exit code {exitcode}"
    else:
        how = f"killed by {known.get(-exitcode, -exitcode)}"
    if exitcode in _ABORTS and (want := _scarce()) is not None:
        return ProcessExit(f"{how}, maybe as {what_failed(want)}", is_crash=False)
    if exitcode == -signal.SIGKILL:
        how += ", out of memory or killed by hand"
    return ProcessExit(how, is_crash=-(exitcode or 0) in _CRASHES)


def _scarce() -> MemoryError | NoThreadError | None:
    if is_memory_limited():
        return MemoryError()
    return None if can_start_threads(_MANY_THREADS) else NoThreadError()


def end_all() -> None:
    """End all processes that were started and are left, and multiprocessing's own helper.

    Left are those that a signal met between their start and the note of it. Whoever looks at the
    processes of a finished command then finds none. The helper starts again at need.
    """
    for process in multiprocessing.active_children():
        process.kill()
        process.join()
    stop = getattr(getattr(resource_tracker, "_resource_tracker", None), "_stop", None)
    if stop is not None:
        stop()


def _parent() -> int:
    """What becomes readable when the parent is gone."""
    global _life
    if _life is None:
        parent = multiprocessing.parent_process()
        assert parent is not None  # that of `begin`'s caller
        return parent.sentinel
    # A forked process has inherited its siblings' sentinels, which therefore tell nothing.
    sentinel, writing_end = _life
    os.close(writing_end)
    _life = None
    return sentinel


def _end_with(parent: int) -> None:
    wait([parent])
    os._exit(1)
