"""Test the messages for exhausted disk space, open files, memory and threads."""

from __future__ import annotations

import errno
import os
import resource
import threading

import pytest

from bkctl.process import processes
from bkctl.process.shortage import (
    NoThreadError,
    describe_failure,
    os_error_reason,
    shortage_from_error,
    shortage_in_message,
)
from bkctl.process.threads import Threads
from bkctl.storage.base import map_concurrently


def lacking(number: int, path: str | None = None) -> OSError:
    return OSError(number, os.strerror(number), path)


@pytest.mark.parametrize(
    ("number", "says"),
    [
        (errno.ENOSPC, "/x: No space left on device"),
        (errno.EDQUOT, "/x: Disk quota exceeded"),
        (errno.EMFILE, r"/x: Too many open files: the limit per process is \d+ \(ulimit -n\)"),
        (errno.ENFILE, "/x: Too many open files in system"),
        (errno.EFBIG, r"\(ulimit -f, "),
        (errno.ENOMEM, "/x: there is not enough memory"),
        (errno.EACCES, "^/x: Permission denied$"),
    ],
)
def test_os_errors_are_described(number: int, says: str) -> None:
    error = lacking(number, "/x")
    with pytest.raises(ValueError, match=says):
        raise ValueError(describe_failure(error))
    assert describe_failure(error) == f"/x: {os_error_reason(error)}"


def test_memory_and_thread_shortages_are_described() -> None:
    assert "not enough memory" in describe_failure(MemoryError())
    assert "no more processes or threads can be started" in describe_failure(NoThreadError())
    assert describe_failure(OSError("odd")) == "odd"


@pytest.mark.parametrize(
    ("error", "want"),
    [
        (MemoryError(), MemoryError),
        (NoThreadError(), NoThreadError),
        (lacking(errno.ENOMEM), MemoryError),
        (lacking(errno.ENOSPC), OSError),
        (lacking(errno.EIO), None),
        (ImportError("x.so: cannot open shared object file: Too many open files"), OSError),
        (RuntimeError("can't allocate lock"), MemoryError),
        (RuntimeError("can't start new thread"), NoThreadError),
        (ValueError("cannot compress: Allocation error : not enough memory"), MemoryError),
        (ImportError("x.so: failed to map segment from shared object"), MemoryError),
        (SystemError("<function f> returned NULL without setting an exception"), MemoryError),
        (ValueError("odd"), None),
    ],
)
def test_shortages_are_recognized_from_various_errors(
    error: Exception, want: type[Exception] | None
) -> None:
    found = shortage_from_error(error)
    assert (None if found is None else type(found)) == want


@pytest.mark.parametrize(("code", "says"), [(-6, "killed by SIGABRT"), (127, "exit code 127")])
def test_an_abort_during_a_shortage_is_not_a_crash(
    monkeypatch: pytest.MonkeyPatch, code: int, says: str
) -> None:
    how, is_crash = processes.describe_exit(code)
    assert (how, is_crash) == (says, code < 0)
    Limit(monkeypatch, 5)
    how, is_crash = processes.describe_exit(code)
    assert how.startswith(f"{says}, possibly because no more processes or threads can be started")
    assert not is_crash
    monkeypatch.setattr(processes, "is_memory_limited", lambda: True)
    how, is_crash = processes.describe_exit(code)
    assert how.startswith(f"{says}, possibly because there is not enough memory")
    assert not is_crash


def test_shortages_in_library_messages_are_recognized() -> None:
    quoted = "IO error: No space left on device: While appending to file: /x/000009.sst"
    assert shortage_in_message(quoted).startswith("No space left on device")
    most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert f"per process is {most}" in shortage_in_message("IO error: /x: Too many open files")
    assert shortage_in_message("Corruption: block checksum mismatch") == ""


class Limit:
    """Makes `Thread.start` fail after `count` threads have been started."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
        self.left = count
        start = threading.Thread.start

        def limited(thread: threading.Thread) -> None:
            if not self.left:
                raise RuntimeError("can't start new thread")
            self.left -= 1
            start(thread)

        monkeypatch.setattr(threading.Thread, "start", limited)


@pytest.mark.parametrize("count", [0, 1, 3])
def test_parallel_calls_work_with_few_or_no_threads(
    monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    Limit(monkeypatch, count)
    made: list[int] = []

    def call(number: int) -> int:
        made.append(number)
        return number * 2

    assert map_concurrently(call, range(200)) == list(range(0, 400, 2))
    assert sorted(made) == list(range(200))


def test_a_pool_without_any_thread_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    Limit(monkeypatch, 0)
    with Threads(2) as threads, pytest.raises(NoThreadError):
        threads.submit(print)
