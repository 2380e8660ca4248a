"""Keep an unwritable stdout or stderr, such as a log on a full disk, from derailing a command.

A stream discards everything after its first error, so Python's own flushes cannot fail later.
"""

from __future__ import annotations

import io
import os
import select
import stat
import sys
from contextlib import nullcontext
from typing import Any, TextIO

from bkctl.process import progress


class OutputError(OSError):
    """The command's result cannot be written to stdout."""


class _Stream(io.FileIO):
    error: OSError | None = None
    raises = False

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor, "w", closefd=False)
        # A pager or a paused terminal may take its time. A file may be on a hung mount.
        self._is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)

    def write(self, data: Any) -> int:
        if self.error is None:
            try:
                with nullcontext() if self._is_file else progress.waiting():
                    while (written := super().write(data)) is None:  # The pipe is non-blocking.
                        select.select((), (self,), ())
                    return written
            except OSError as e:
                self.error = e if isinstance(e, BrokenPipeError) else OutputError(*e.args)
                if self.raises:
                    raise self.error from None
        return memoryview(data).nbytes


def protect() -> None:
    """Replace the program's stdout and stderr. Only stdout raises its first error."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout is sys.__stdout__:
        sys.stdout = _protected(sys.stdout, raises=True)
    if isinstance(sys.stderr, io.TextIOWrapper) and sys.stderr is sys.__stderr__:
        sys.stderr = _protected(sys.stderr, raises=False)


def _protected(stream: io.TextIOWrapper, *, raises: bool) -> TextIO:
    raw = _Stream(stream.fileno())
    raw.raises = raises
    by_line = stream.line_buffering or stream.write_through
    return io.TextIOWrapper(io.BufferedWriter(raw), stream.encoding, stream.errors, None, by_line)


def defer_output_error() -> None:
    """Let the command finish despite an error of stdout, which `error_of` then returns."""
    if (raw := _raw(sys.stdout)) is not None:
        raw.raises = False


def error_of(stream: TextIO) -> OSError | None:
    """Return the error after which stdout or stderr has discarded its output, if any."""
    return None if (raw := _raw(stream)) is None else raw.error


def _raw(stream: TextIO) -> _Stream | None:
    raw = getattr(getattr(stream, "buffer", None), "raw", None)
    return raw if isinstance(raw, _Stream) else None
