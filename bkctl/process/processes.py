"""Starts worker processes quickly, and ties their lifetime to the parent's.

While the parent has a single thread, a process is forked: it inherits the loaded modules and starts
in milliseconds. With more threads (RocksDB's, or a progress display's), a fork could inherit a lock
that is never released, so the process is spawned with a new interpreter.

Ctrl-C and a hangup reach all processes of a terminal, but only the parent handles them.
"""

from __future__ import annotations

import ctypes
import errno
import gc
import multiprocessing
import os
import signal
import sys
import threading
import time
import warnings
from collections.abc import Callable
from multiprocessing import resource_tracker
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple

from bkctl.process import watchdog
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import IO_ERRNOS
from bkctl.process.host import priority
from bkctl.process.host.surroundings import inherit_working_directory, spawn_with_safe_path
from bkctl.process.shortage import (
    NoThreadError,
    can_start_threads,
    describe_failure,
    is_memory_limited,
    shortage_from_error,
)

_SHIELDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_STDERR = 2
_PR_SET_PDEATHSIG = 1
_SET_NEW_HANDLER = "_ZSt15set_new_handlerPFvvE"
# Exit codes from sysexits.h, which bkctl uses for nothing else, and the errno that each reports.
_NO_MEMORY = 71
_SHORTAGES = {
    _NO_MEMORY: errno.ENOMEM,
    72: errno.EMFILE,
    73: errno.ENOSPC,
    74: errno.EFBIG,
    75: errno.EAGAIN,
    76: errno.ENFILE,
    77: errno.EDQUOT,
    78: errno.EIO,
}
_EXIT_CODES = {number: code for code, number in _SHORTAGES.items()}
# Libraries abort if an allocation fails, or use its result unchecked. glibc exits with 127 if it
# cannot allocate thread-local data for a new thread.
_ABORTS = (-signal.SIGABRT, -signal.SIGSEGV, 127)
_CRASHES = frozenset({signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV})
# More than RocksDB starts for a store.
_MANY_THREADS = 32
# The kernel lists a thread for a moment after Python has joined it.
_THREAD_EXIT_SECONDS = 0.05

_lifeline: tuple[int, int] | None = None
"""The pipe that forked processes watch: its last write end closes when this process exits."""


def can_fork() -> bool:
    """Return whether this process can be forked safely, which requires it to have only one thread.

    Threads that native libraries started count too. The watchdog's thread does not.
    """
    safe = 1 + any(each.name == watchdog.THREAD_NAME for each in threading.enumerate())
    until = time.monotonic() + _THREAD_EXIT_SECONDS
    try:
        while len(os.listdir("/proc/self/task")) > safe:
            if threading.active_count() > safe or time.monotonic() > until:
                return False
            time.sleep(_THREAD_EXIT_SECONDS / 50)
    except OSError:  # no /proc
        return False
    return True


def start_shielded(
    target: Callable[..., None], args: tuple[Any, ...], name: str, *, may_fork: bool = True
) -> BaseProcess:
    """Start and return a child process that runs `target(*args)`, safe from Ctrl-C during startup.

    The child starts with termination signals blocked. `target` must be a module-level function, and
    must first call `processes.begin`, which unblocks them. Without `may_fork`, the child is
    always spawned, so it inherits no open files.
    """
    global _lifeline
    # Check each time, because threads may have started since the last call.
    if may_fork and can_fork():
        context: Any = multiprocessing.get_context("fork")
        # Keep each child's garbage collector from scanning the inherited objects.
        gc.freeze()
        _lifeline = _lifeline or os.pipe()
    else:
        context = multiprocessing.get_context("spawn")
        inherit_working_directory()
        spawn_with_safe_path()
        # Start the tracker now; if the first process started it, it would unblock the signals.
        resource_tracker.ensure_running()
    run_args = (threading.current_thread() is threading.main_thread(), target, *args)
    process: BaseProcess = context.Process(target=_run, args=run_args, name=name, daemon=True)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SHIELDED)
    try:
        with warnings.catch_warnings():  # Python counts the watchdog's thread.
            warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning)
            process.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    return process


def _run(is_of_main_thread: bool, target: Callable[..., None], *args: Any) -> None:
    try:
        # A library can hang with the GIL, which the thread that watches the parent needs. The
        # kernel needs none, but sends its signal as soon as the starting thread has ended.
        if is_of_main_thread and sys.platform == "linux":
            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        target(*args)
    except Exception as e:
        _exit_on_shortage(e)
        raise


def _exit_on_shortage(error: BaseException | None) -> None:
    """Exit the child process immediately if `error` is a shortage or an I/O error.

    Normal cleanup is skipped, because it would fail too and print more errors.
    """
    if error is not None and (code := host_exit_code(error)):
        os._exit(code)


def host_exit_code(error: BaseException) -> int:
    """Return the exit code with which a child reports a shortage or an I/O error, or else 0."""
    if isinstance(error, OSError) and error.errno in IO_ERRNOS:
        return _EXIT_CODES[errno.EIO]
    if (shortage := shortage_from_error(error)) is None:
        return 0
    return _EXIT_CODES.get(getattr(shortage, "errno", 0)) or _NO_MEMORY


def begin() -> None:
    """Set up a new child process of bkctl. Call this first in the child.

    The child then ignores Ctrl-C and SIGHUP, which the main bkctl process handles. It exits
    silently on SIGTERM, and also when the main process exits.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SHIELDED)
    _silence_libraries()
    priority.allow_lowering()
    if is_memory_limited():
        _abort_with_threads()
        _abort_with_cpp_allocations()
    threading.excepthook = _end_with_thread
    watch = threading.Thread(
        target=_exit_with_parent, args=(_parent_sentinel(),), name="parent-watch", daemon=True
    )
    try:
        watch.start()
    except RuntimeError:  # "can't start new thread"
        raise NoThreadError from None


def _silence_libraries() -> None:
    """Discard what native (C or C++) libraries write to stderr in this child process.

    Python's `sys.stderr` keeps working. If a library crashes, the user sees a one-line error from
    the main bkctl process instead of the library's own output.
    """
    try:
        if sys.stderr.fileno() != _STDERR:
            return
        stderr = os.dup(_STDERR)
        null = os.open(os.devnull, os.O_WRONLY)
    except (OSError, ValueError, AttributeError):
        return  # stderr is closed or missing
    sys.stderr = os.fdopen(stderr, "w", buffering=1, errors="backslashreplace")
    os.dup2(null, _STDERR)
    close_descriptor(null)


def _end_with_thread(args: threading.ExceptHookArgs) -> None:
    """Exit the process if one of its threads died because memory or threads ran out.

    Other threads might otherwise wait for the dead thread forever.
    """
    _exit_on_shortage(args.exc_value)
    threading.__excepthook__(args)


def _abort_with_threads() -> None:
    """Make this process abort, instead of hanging, if a new thread runs out of memory as it starts.

    `Thread.start` would wait forever for such a thread. Any other exception that Python cannot
    raise, such as one in a finalizer, also aborts the process.
    """
    # Use C's abort as the hook: the dying thread may have no memory left to run Python code.
    abort = ctypes.CDLL(None).abort
    abort.argtypes = [ctypes.py_object]
    sys.unraisablehook = abort


def _abort_with_cpp_allocations() -> None:
    """Make this process abort, instead of hanging, if a C++ library runs out of memory.

    RocksDB's `std::bad_alloc` leaves a mutex of rocksdict locked, and the iterator's destructor
    then waits for that mutex forever.
    """
    try:
        runtime = ctypes.CDLL("libstdc++.so.6")
    except OSError:  # The platform has another C++ library, or there is no memory to load it.
        return
    runtime[_SET_NEW_HANDLER](ctypes.CDLL(None).abort)


class ProcessExit(NamedTuple):
    """A description of how a child process exited.

    - `how`: the text for error messages, such as "killed by SIGSEGV".
    - `is_crash`: true if native code crashed, which suggests that it read a corrupt file. It is
      false if a lack of memory or threads can explain the crash.
    """

    how: str
    is_crash: bool


def describe_exit(exitcode: int | None) -> ProcessExit:
    """Describe how a process exited, from its `multiprocessing` exit code."""
    if number := _SHORTAGES.get(exitcode or 0):
        return ProcessExit(describe_failure(OSError(number, os.strerror(number))), is_crash=False)
    known = {member.value: member.name for member in signal.Signals}
    if exitcode is None or exitcode >= 0:
        how = f"exit code {exitcode}"
    else:
        how = f"killed by {known.get(-exitcode, -exitcode)}"
    if exitcode in _ABORTS and (shortage := _likely_shortage()) is not None:
        return ProcessExit(f"{how}, possibly because {describe_failure(shortage)}", is_crash=False)
    if exitcode == -signal.SIGKILL:
        how += ", probably by the kernel's out-of-memory killer or by an operator"
    return ProcessExit(how, is_crash=-(exitcode or 0) in _CRASHES)


def _likely_shortage() -> MemoryError | NoThreadError | None:
    if is_memory_limited():
        return MemoryError()
    return None if can_start_threads(_MANY_THREADS) else NoThreadError()


def end_all() -> None:
    """Kill all remaining child processes, so that none outlives the bkctl command.

    This includes the resource tracker, a helper process that `multiprocessing` starts whenever it
    needs one.
    """
    # A child can remain if a signal arrived between starting it and recording it.
    for process in multiprocessing.active_children():
        process.kill()
        process.join()
    stop = getattr(getattr(resource_tracker, "_resource_tracker", None), "_stop", None)
    if stop is not None:
        stop()


def _parent_sentinel() -> int:
    """Return a descriptor that becomes readable when the parent process exits."""
    global _lifeline
    if _lifeline is None:
        parent = multiprocessing.parent_process()
        assert parent is not None  # `begin` is only called in child processes
        return parent.sentinel
    # The usual sentinel is useless after a fork, because siblings inherit its write end.
    sentinel, writing_end = _lifeline
    close_descriptor(writing_end)
    _lifeline = None
    return sentinel


def _exit_with_parent(parent: int) -> None:
    wait([parent])
    os._exit(1)
