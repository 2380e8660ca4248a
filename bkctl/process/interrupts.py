"""Handles termination signals, and ignores them once a command's outcome is final ("settled").

A command that has succeeded (for example, a backup that is published) must not exit with an
interrupt code because a signal arrived during cleanup. Every signal handler therefore checks
`is_settled` first. This module imports only built-in modules.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from bkctl.process.files.closing import close_descriptor

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

_AGAIN_SECONDS = 0.05

_settled = False
_is_settling = False
# Signals deferred during a `settling` block.
_waiting: list[int] = []


def settle() -> None:
    """Ignore SIGINT, SIGTERM and SIGHUP from now on.

    A command that has finished its work then does not exit as interrupted.
    """
    global _settled
    _settled = True


@contextlib.contextmanager
def settling() -> Iterator[None]:
    """Keep termination signals from interrupting a command's last step, such as publishing.

    Run the step in the `with` block, and keep it short. If the step succeeds, the command is done,
    so signals are ignored from then on, including any that arrived meanwhile. If the step raises,
    those signals are delivered afterwards.
    """
    # A signal mask would not work here: Python runs the handler in the main thread, even if
    # another thread receives the signal.
    global _is_settling
    _is_settling = True
    try:
        yield
        settle()
    finally:
        _is_settling = False
        waiting, _waiting[:] = tuple(_waiting), ()
        if not _settled:
            for signum in waiting:
                signal.raise_signal(signum)


@contextlib.contextmanager
def deferred() -> Iterator[None]:
    """Deliver a termination signal only after the `with` block, which must be short."""
    arrived: list[int] = []
    try:
        with handled_by(lambda signum, frame: arrived.append(signum)):
            yield
    finally:
        if arrived:
            signal.raise_signal(arrived[0])


def unsettle() -> None:
    """Undo `settle`: let termination signals interrupt the next command that this process runs."""
    global _settled
    _settled = False
    _waiting.clear()


def ignore_signals() -> None:
    """Ignore Ctrl-C and other termination signals until this process exits.

    Call this just before exiting, so that a signal during Python's shutdown cannot kill the process
    and change its exit code.
    """
    for signum in SIGNALS:
        signal.signal(signum, signal.SIG_IGN)


def is_settled() -> bool:
    """Return whether the command has finished its work and now ignores termination signals."""
    return _settled


def end_at_once() -> None:
    """Make termination signals exit the program immediately and silently.

    This applies during startup, until the command installs its own signal handlers.
    """
    _install(_end)


@contextlib.contextmanager
def handled_by(handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Install `handler` for the termination signals for the duration of the block."""
    before = _install(handler)
    try:
        yield
    finally:
        for signum, handler_before in before.items():
            signal.signal(signum, handler_before)


@contextlib.contextmanager
def unwinding(errors: dict[int, type[BaseException]]) -> Iterator[None]:
    """Turn a termination signal in the `with` block into an exception, so that cleanup runs.

    `errors` maps each signal number to the exception class to raise. Nothing is raised after the
    command has finished its work and called `settle`.
    """

    def unwind(signum: int, frame: FrameType | None) -> None:
        if not _settled:
            raise errors[signum]

    def again(dropped: sys.UnraisableHookArgs) -> None:
        # Python discards exceptions raised in a finalizer or a weak reference callback. If that
        # happened to one of ours, send its signal again shortly afterwards.
        lost = [signum for signum, error in errors.items() if dropped.exc_type is error]
        if lost:
            threading.Timer(_AGAIN_SECONDS, os.kill, (os.getpid(), lost[0])).start()
        else:
            before(dropped)

    before = sys.unraisablehook
    sys.unraisablehook = again
    try:
        with handled_by(unwind):
            yield
    finally:
        sys.unraisablehook = before


def _install(handler: Callable[[int, FrameType | None], None]) -> dict[int, Any]:
    # Signals that were ignored at startup (such as SIGINT in a shell's background job) stay
    # ignored.
    handled_signals = [
        signum for signum in SIGNALS if signal.getsignal(signum) is not signal.SIG_IGN
    ]

    def handle(signum: int, frame: FrameType | None) -> None:
        if signum == signal.SIGHUP:
            _leave_terminal()
        if _is_settling:
            _waiting.append(signum)
        else:
            handler(signum, frame)

    return {signum: signal.signal(signum, handle) for signum in handled_signals}


def _leave_terminal() -> None:
    """Redirect stdout and stderr to /dev/null if their terminal was closed.

    Writing to a closed terminal would fail.
    """
    import termios

    for stream in (1, 2):
        try:
            termios.tcgetattr(stream)
        except termios.error as e:
            if e.args[0] == errno.EIO:
                nowhere = os.open(os.devnull, os.O_WRONLY)
                os.dup2(nowhere, stream)
                close_descriptor(nowhere)


def _end(signum: int, frame: FrameType | None) -> None:
    if not _settled:
        sys.exit(128 + signum)
