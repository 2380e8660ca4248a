"""Turns operating system and Python errors into messages that name the exhausted resource.

It covers disk space, open files, memory and processes, and includes the limit if there is one.
"""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import threading

from bkctl.process.files.reads import IO_ERRNOS

SHORTAGE_ERRNOS = frozenset(
    {
        errno.ENOSPC,
        errno.EDQUOT,
        errno.EFBIG,
        errno.EMFILE,
        errno.ENFILE,
        errno.ENOMEM,
        errno.EAGAIN,
    }
)
"""The errno values that indicate an exhausted resource."""

SPACE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""Those of them that mean that a file does not fit."""

DENIED_ERRNOS = frozenset({errno.EACCES, errno.EPERM})
"""The errno values that indicate a missing permission."""

# How zstd, Python's locks and imports, the dynamic loader and NumPy report that memory ran out.
_OUT_OF_MEMORY = (
    "not enough memory",
    "std::bad_alloc",
    "can't allocate lock",
    "failed to map segment from shared object",
    "cannot map zero-fill pages",
    "error return without exception set",
    "returned NULL without setting an exception",
)


class NoThreadError(OSError):
    """Raised when a thread is needed but the operating system cannot start any."""

    def __init__(self) -> None:
        super().__init__(errno.EAGAIN, os.strerror(errno.EAGAIN))


def shortage_from_error(error: BaseException) -> MemoryError | OSError | None:
    """Determine whether an exception means that the process ran out of a resource.

    Return a MemoryError, a NoThreadError or another OSError if it does, and otherwise None.
    """
    if isinstance(error, (MemoryError, NoThreadError)):
        return error
    if isinstance(error, OSError):
        if error.errno == errno.ENOMEM:
            return MemoryError()
        return error if error.errno in SHORTAGE_ERRNOS else None
    message = str(error)
    if isinstance(error, ImportError) and (found := error_in_message(message)) is not None:
        return shortage_from_error(found)
    if "can't start new thread" in message:
        return NoThreadError()
    return MemoryError() if any(each in message for each in _OUT_OF_MEMORY) else None


def raise_if_out_of_memory(error: BaseException) -> None:
    """Raise MemoryError if a decoder has failed for lack of memory, so its input may be intact."""
    if isinstance(shortage_from_error(error), MemoryError):
        raise MemoryError from None


def describe_failure(error: OSError | MemoryError | RecursionError) -> str:
    """Return a one-line message for an operating system or out-of-memory error.

    If a resource such as disk space or memory ran out, the message names it and suggests a remedy.
    """
    if not isinstance(error, OSError):
        return (
            f"there is not enough memory{_memory_limit()}; make more memory available, or "
            "reduce --jobs"
        )
    number = error.errno or 0
    if number in SHORTAGE_ERRNOS:
        where = f"{error.filename}: " if error.filename else ""
        return f"{where}{_describe_shortage(number)}"
    if number in IO_ERRNOS:
        subject = error.filename or "a file operation failed"
        return f"{subject}: {error.strerror}{write_error_advice(error)}"
    return f"{error.filename}: {error.strerror}" if error.filename else str(error)


def os_error_reason(error: OSError) -> str:
    """Return the cause of an OSError as text, for messages that already name the file."""
    return (
        _describe_shortage(error.errno)
        if error.errno in SHORTAGE_ERRNOS
        else error.strerror or str(error)
    )


def write_error_advice(error: OSError) -> str:
    """Return advice for the user, to append to the error message about a failed file write.

    Return an empty string if a resource such as disk space ran out. The message for such an error
    already includes advice.
    """
    if error.errno in IO_ERRNOS:
        return "; check the disk or the mount, and the kernel log"
    return "" if error.errno in SHORTAGE_ERRNOS else "; check the file and directory permissions"


def error_in_message(text: str) -> OSError | None:
    """Return the shortage that a library's error message reports, or None."""
    if any(each in text for each in _OUT_OF_MEMORY):
        return OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
    # ENFILE comes before EMFILE, whose text it contains.
    numbers = (number for number in sorted(SHORTAGE_ERRNOS) if os.strerror(number) in text)
    return next((OSError(number, os.strerror(number)) for number in numbers), None)


def shortage_in_message(text: str) -> str:
    """Recognize a library's error message about an exhausted resource, such as disk space.

    Return a message for the user that includes a remedy. Return an empty string if `text` describes
    any other error.
    """
    error = error_in_message(text)
    return "" if error is None else _describe_shortage(error.errno)


def can_start_threads(count: int) -> bool:
    """Test whether `count` more threads can run at once, by starting and stopping them."""
    gate = threading.Event()
    threads = [threading.Thread(target=gate.wait, daemon=True) for _ in range(count)]
    started = []
    try:
        for thread in threads:
            thread.start()
            started.append(thread)
    except RuntimeError:  # "can't start new thread"
        return False
    finally:
        gate.set()
        for thread in started:
            thread.join()
    return True


def is_memory_limited() -> bool:
    """Return whether this process has a memory limit (ulimit -v or ulimit -d)."""
    return bool(_memory_limit())


def _describe_shortage(number: int | None) -> str:
    if number == errno.ENOSPC:
        return "No space left on device: free some disk space, or choose another location"
    if number == errno.EDQUOT:
        return "Disk quota exceeded: free some disk space, or choose another location"
    if number == errno.EFBIG:
        return "the file would exceed the maximum file size (ulimit -f, or the file system's limit)"
    if number == errno.EMFILE:
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return f"Too many open files: the limit per process is {limit} (ulimit -n); raise the limit"
    if number == errno.ENFILE:
        return "Too many open files in system (fs.file-max); raise the limit"
    if number == errno.EAGAIN:
        return (
            "no more processes or threads can be started (ulimit -u, pids.max, or "
            f"memory{_memory_limit()}); raise the limit, or reduce --jobs"
        )
    return (
        f"there is not enough memory{_memory_limit()}; make more memory available, or reduce --jobs"
    )


def _memory_limit() -> str:
    for option, kind in (("v", resource.RLIMIT_AS), ("d", resource.RLIMIT_DATA)):
        with contextlib.suppress(OSError, ValueError):
            limit, _ = resource.getrlimit(kind)
            if limit != resource.RLIM_INFINITY:
                return f" (ulimit -{option} is {limit >> 20} MiB)"
    return ""
