"""Buffer a command's output for --quiet until its outcome is known.

The output is discarded if the command succeeds, and printed if it does not.
"""

from __future__ import annotations

import contextlib
import sys
from collections import deque

_MOST_LINES = 10_000


class _Held:
    """The buffered (is for stdout, text) lines; `lines` is None if buffering is off."""

    lines: deque[tuple[bool, str]] | None = None
    answers_too = False


def begin(*, answers_too: bool) -> None:
    """Start buffering stderr output other than errors, and stdout too if `answers_too`."""
    _Held.lines, _Held.answers_too = deque(maxlen=_MOST_LINES), answers_too


def is_on() -> bool:
    """Return whether output is being buffered."""
    return _Held.lines is not None


def hold(text: str, *, is_answer: bool = False) -> bool:
    """Buffer a line, including its newline; return False if the caller must write it now."""
    if _Held.lines is None or (is_answer and not _Held.answers_too):
        return False
    _Held.lines.append((is_answer, text))
    return True


def end(*, went_well: bool) -> None:
    """Stop buffering, and print the buffered output unless the command succeeded."""
    held, _Held.lines = _Held.lines or (), None
    if went_well:
        return
    for is_answer, text in held:
        stream = sys.stdout if is_answer else sys.stderr
        # A closed stream is ignored, as for all other output.
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.write(text)
