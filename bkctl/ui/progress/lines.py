"""Provide helpers for progress displays: format failed key ranges, and ignore write errors."""

from __future__ import annotations

import contextlib
from typing import TextIO

from bkctl.errors import CorruptionError
from bkctl.process.events import JobRange
from bkctl.ui.terminal import log, redaction
from bkctl.ui.terminal.keys import describe_ends

_MAX_SHOWN_KEY = 60
# The exceptions raised by writing to a closed, full or destroyed stream.
_STREAM_ERRORS = (OSError, ValueError)


def failure_line(
    backup_range: JobRange, kind: str, message: str, *, may_retry: bool = False
) -> str:
    """Format the line that reports a key range that could not be processed.

    The line shows the Region, the start and end keys, the error kind and any error message. A
    range that the run may retry is only called unfinished, and its message is left out.
    """
    start, end = describe_ends(backup_range.raw_start_key, backup_range.raw_end_key, _MAX_SHOWN_KEY)
    why = f"{kind}: {log.one_line(message)}" if message else kind
    # Only the retries show whether the store is corrupt, or was removing a dropped table.
    cause = "" if kind == CorruptionError.kind else f": {kind}"
    outcome = f"is unfinished{cause}" if may_retry else f"failed: {why}"
    return f"region {backup_range.region.id} [{start}, {end}) {outcome}"


class QuietStream:
    """A text stream wrapper that silently drops output that cannot be written."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        # Displays use the encoding to choose their characters.
        self.encoding = stream.encoding

    def write(self, text: str) -> int:
        """Write the text, ignoring stream errors."""
        with contextlib.suppress(*_STREAM_ERRORS):
            self._stream.write(text)
        return len(text)

    def line(self, text: str) -> None:
        """Write a redacted and escaped line to the stream and the log file, ignoring errors."""
        log.record(text)
        self.write(redaction.shown(text) + "\n")
        self.flush()

    def flush(self) -> None:
        """Flush the stream, ignoring stream errors."""
        with contextlib.suppress(*_STREAM_ERRORS):
            self._stream.flush()
