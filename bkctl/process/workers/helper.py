"""Runs code that may crash in a subprocess, so that the parent survives to report the crash.

    to it      the function that makes its handler, and then requests, each wrapped in a tuple;
               the subprocess is killed at the end
    from it    ("answer", value) any number of times, then ("end", None) or ("error", exception)

The subprocess handles one request at a time, and blocks until its answers are read.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from signal import SIGKILL, SIGTERM
from typing import Any

from bkctl.errors import (
    BkctlError,
    CancelledError,
    ReaderLostError,
    ShortageError,
    StorageError,
    WorkerDiedError,
)
from bkctl.process import heartbeat, phases, processes, progress
from bkctl.process.bugs import WorkerBugError
from bkctl.process.heartbeat import SILENT_SECONDS, STOPPING_SECONDS
from bkctl.process.host.host_errors import read_failure
from bkctl.process.shared import Heartbeats, shared
from bkctl.process.shortage import describe_failure, shortage_from_error

Handler = Callable[[Any], Iterable[Any]]
"""Yields the answers to a request; an exception other than BkctlError and OSError is a bug."""

_POLL_SECONDS = 0.5
_ENDING_SECONDS = 10.0
_ANSWER, _END, _ERROR = "answer", "end", "error"


class HelperDiedError(WorkerDiedError):
    """Raised when a subprocess exits while it is handling a request.

    `is_crash` is true if it crashed in a native library.
    """

    def __init__(self, how: str, *, is_crash: bool, is_killed: bool = False) -> None:
        super().__init__(how)
        self.is_crash, self._is_killed = is_crash, is_killed

    def reader_error(self, message: str) -> WorkerDiedError:
        """Return the error for a store's reader, which is replaced if it was killed."""
        return (ReaderLostError if self._is_killed else WorkerDiedError)(message)


class _Child:
    """A started subprocess that waits to receive the function that creates its request handler."""

    def __init__(self, name: str) -> None:
        self.heartbeats, self.cancel_flag = Heartbeats(), shared(ctypes.c_bool)
        self.connection, child_end = multiprocessing.Pipe()
        with child_end:
            self.process = processes.start_shielded(
                _serve, (child_end, self.heartbeats, self.cancel_flag), f"bkctl-{name}"
            )

    def end(self, *, wait: bool = True) -> None:
        self.process.kill()
        if wait:
            self.process.join(_ENDING_SECONDS)
        self.connection.close()


_spares: list[_Child] = []


@contextmanager
def spare_helpers(count: int) -> Iterator[None]:
    """Fork `count` subprocesses in advance, for `Helper` objects started in the `with` block.

    Enter the block before a library such as gRPC starts threads. Afterwards, each subprocess would
    need a new interpreter, which takes longer to load its modules than a small store takes to open.
    """
    try:
        while len(_spares) < count and processes.can_fork():
            _spares.append(_Child("spare"))
        yield
    finally:
        while _spares:
            _spares.pop().end()


class Helper:
    """A subprocess that runs code that might crash, so that a crash cannot kill the main process.

    The subprocess starts with the first request or a call to `start`, and runs until `close`.
    """

    def __init__(
        self,
        make: Callable[[], Handler],
        name: str,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        """Set up the subprocess without starting it.

        `make` is called in the subprocess to create the function that handles requests. It must be
        defined at module level. `is_cancelled` is polled while waiting for a response.
        """
        self._make, self._name = make, name
        self._is_cancelled = is_cancelled
        self._child: _Child | None = None

    def start(self) -> None:
        """Start the subprocess unless it is already running."""
        if self._child is None:
            self._child = _take_spare() or _Child(self._name)
            # The first request reports a subprocess that has died.
            with suppress(ConnectionError):
                self._child.connection.send(self._make)

    def ask(self, request: Any) -> Iterator[Any]:
        """Send a request to the subprocess, and yield its responses.

        If the caller stops iterating early, the subprocess is killed. A BkctlError in the
        subprocess is re-raised here. Raise WorkerBugError for an unexpected exception in it,
        HelperDiedError if it dies, and CancelledError if the operation is cancelled.
        """
        self.start()
        child, ended = self._child, False
        assert child is not None
        try:
            child.connection.send((request,))
            while True:
                kind, payload = self._receive(child)
                if kind == _ANSWER:
                    yield payload
                    continue
                ended = True
                if kind == _ERROR:
                    raise payload
                return
        except (EOFError, BrokenPipeError, ConnectionResetError):
            child.process.join(_ENDING_SECONDS)
            code = child.process.exitcode
            if code == -SIGTERM and self._is_cancelled():
                # A signal sent to all processes of the run also terminates this one.
                raise CancelledError(0) from None
            ending = processes.describe_exit(code)
            is_killed = code in (-SIGKILL, -SIGTERM)
            raise HelperDiedError(
                ending.how, is_crash=ending.is_crash, is_killed=is_killed
            ) from None
        finally:
            if not ended:
                self.close()

    def _receive(self, child: _Child) -> Any:
        """Wait for the next message from the subprocess, and return it.

        Raise HelperDiedError if the subprocess is inactive for a minute.
        """
        activity = Activity(child.process.pid or 0)
        quiet = cancelled_seconds = 0.0
        beats = child.heartbeats.beats
        while not self._poll(child):
            cancelled_seconds += _POLL_SECONDS if self._is_cancelled() else 0
            if cancelled_seconds >= STOPPING_SECONDS:
                raise CancelledError(0)
            # A subprocess that waits for a rate limit uses no CPU time, but sends heartbeats.
            before, beats = beats, child.heartbeats.beats
            quiet = 0.0 if activity.goes_on() or beats != before else quiet + _POLL_SECONDS
            if child.heartbeats.has_progressed() or activity.has_computed():
                progress.made()
            if quiet >= SILENT_SECONDS:
                how = (
                    f"the subprocess did nothing for {quiet:.0f} s and was killed; check that "
                    "the machine has free memory"
                )
                raise HelperDiedError(how, is_crash=False)
        progress.made()
        return child.connection.recv()

    def _poll(self, child: _Child) -> bool:
        """Pass a cancellation on to the subprocess, and return whether a message arrives soon."""
        child.cancel_flag.value = self._is_cancelled()
        phases.waiting()
        return child.connection.poll(_POLL_SECONDS)

    def close(self, *, wait: bool = True) -> None:
        """Kill the subprocess if it is running. A later request starts a new one.

        If `wait` is false, return without waiting for the process to exit.
        """
        child, self._child = self._child, None
        if child is not None:
            child.end(wait=wait)


def _take_spare() -> _Child | None:
    try:
        return _spares.pop()
    except IndexError:
        return None


class Activity:
    """A monitor that distinguishes a busy process from a hung one, using /proc.

    A busy process uses CPU time or waits for a disk, even during a long library call. A hung
    process does neither.
    """

    def __init__(self, pid: int) -> None:
        self._tasks = Path(f"/proc/{pid}/task")
        self._main = self._tasks / str(pid) / "stat"
        self._ticks, self._main_ticks, self._was_running = -1, 0, False

    def has_computed(self) -> bool:
        """Return whether the main thread keeps running, or has used another second of CPU time."""
        try:
            fields = _stat_fields(self._main)
            ticks = int(fields[11]) + int(fields[12])
        except (OSError, IndexError, ValueError):
            return True
        was_running, self._was_running = self._was_running, fields[0] == "R"
        if ticks - self._main_ticks < os.sysconf("SC_CLK_TCK"):
            return was_running and self._was_running
        self._main_ticks = ticks
        return True

    def goes_on(self) -> bool:
        """Return whether the monitored process shows signs of life.

        It does if one of its threads is running or waiting for disk I/O, or if it has used CPU time
        since the previous call. Also return True if /proc cannot be read.
        """
        ticks, before = 0, self._ticks
        try:
            for task in self._tasks.iterdir():
                fields = _stat_fields(task / "stat")
                if fields[0] in "RD":
                    return True
                ticks += int(fields[11]) + int(fields[12])
        except (OSError, IndexError, ValueError):
            return True  # no /proc, or the process is exiting, which its pipe will show
        self._ticks = ticks
        return ticks != before


def _stat_fields(path: Path) -> list[str]:
    return path.read_text("utf-8", "replace").rpartition(")")[2].split()


def _failing_handler(error: Exception) -> Handler:
    """Return a request handler that always raises `error`, for a subprocess whose setup failed."""

    def refuse(request: Any) -> Iterator[Any]:
        raise error

    return refuse


def _serve(connection: Connection, heartbeats: Heartbeats, cancel_flag: Any) -> None:
    processes.begin()
    heartbeat.adopt(heartbeats, cancel_flag)
    try:
        handler = connection.recv()()
    except EOFError:
        return
    except Exception as e:  # noqa: BLE001 - each request reports it
        handler = _failing_handler(e)
    while True:
        try:
            (request,) = connection.recv()
        except EOFError:
            return
        try:
            for answer in handler(request):
                connection.send((_ANSWER, answer))
            connection.send((_END, None))
        except BkctlError as e:
            connection.send((_ERROR, e))
        except Exception as e:
            if (shortage := shortage_from_error(e)) is not None:
                connection.send((_ERROR, ShortageError(describe_failure(shortage))))
            elif isinstance(e, OSError) and not isinstance(e, ConnectionError):
                failure = read_failure(f"{e.filename or 'a file'}:", e, StorageError)
                connection.send((_ERROR, failure))
            elif isinstance(e, ConnectionError):
                raise
            else:
                connection.send((_ERROR, WorkerBugError.of(e)))
