"""Handles termination signals, and ignores them once a command's outcome is final ("settled").

A command that has succeeded (for example, a backup that is finalized) must not exit with an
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

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

_AGAIN_SECONDS = 0.05

_settled = False
_is_settling = False
# Signals deferred during a `settling` block.
_waiting: list[int] = []


def settle() -> None:
    """Ignore SIGINT, SIGTERM and SIGHUP from now on, so that a command that has finished its work
    does not exit as interrupted.
    """
    global _settled
    _settled = True


@contextlib.contextmanager
def settling() -> Iterator[None]:
    """Protect a command's last step, such as finalizing a backup, from termination signals.

    Signals that arrive during the block are held. If the block succeeds, they are ignored, as are
    all later ones. If it fails, they are handled afterwards. Keep the block short, because it
    cannot be interrupted.

    A signal mask would not work here: Python runs the handler in the main thread, even if another
    thread receives the signal.
    """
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


def unsettle() -> None:
    """Stop ignoring termination signals, so that a new command can be interrupted."""
    global _settled
    _settled = False
    _waiting.clear()


def ignore_signals() -> None:
    """Ignore termination signals for the rest of the process's life.

    Python removes its own handlers during shutdown, when a signal could still kill the process.
    """
    for signum in _SIGNALS:
        signal.signal(signum, signal.SIG_IGN)


def is_settled() -> bool:
    """Return whether termination signals are ignored because the command's result is decided."""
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
    """Turn termination signals into exceptions during the block, so that cleanup code runs.

    `errors` maps each signal number to its exception class. Signals are ignored once the command's
    outcome is final. If Python discards the exception (in a finalizer or a weak reference
    callback), the signal is sent again shortly afterwards.
    """

    def unwind(signum: int, frame: FrameType | None) -> None:
        if not _settled:
            raise errors[signum]

    def again(dropped: sys.UnraisableHookArgs) -> None:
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
        signum for signum in _SIGNALS if signal.getsignal(signum) is not signal.SIG_IGN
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
                os.close(nowhere)


def _end(signum: int, frame: FrameType | None) -> None:
    if not _settled:
        sys.exit(128 + signum)
