"""Map exceptions and signals to exit codes."""

from __future__ import annotations

import signal

import typer

from bkctl.errors import BkctlError, CancelledError


class Terminated(KeyboardInterrupt):
    """Raised on SIGTERM to unwind the stack like SIGINT, so that temporary files are removed."""


class HungUp(KeyboardInterrupt):
    """Raised on SIGHUP, when the terminal is closed."""


UNWINDING: dict[int, type[BaseException]] = {
    signal.SIGINT: KeyboardInterrupt,
    signal.SIGTERM: Terminated,
    signal.SIGHUP: HungUp,
}


def exit_code_of(error: BaseException | None) -> int:
    """Return the exit code for a command that raised `error`, or 0 if `error` is None."""
    if error is None:
        return 0
    if isinstance(error, CancelledError):
        return 128 + error.signum
    if isinstance(error, BkctlError | typer.Exit):
        return error.exit_code
    for signum, raised in UNWINDING.items():
        if type(error) is raised:
            return 128 + signum
    return 1
