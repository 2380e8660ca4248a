"""Buffer a command's output for --quiet or --warnings-only until its outcome is known.

The output is discarded if the command succeeds, and printed if it does not.
"""

from __future__ import annotations

import contextlib
import sys
from collections import deque

_MOST_LINES = 10_000


class _Held:
    """The output lines that --quiet is holding back until the command's outcome is known.

    Each entry is a pair: whether the line is for stdout, and its text. `lines` is None if buffering
    is off.
    """

    lines: deque[tuple[bool, str]] | None = None
    answers_too = False
    shows_warnings = False


def begin(*, answers_too: bool, shows_warnings: bool = False) -> None:
    """Start buffering output for --quiet, until the command's outcome is known.

    Messages on stderr are buffered, except for errors. Results on stdout are buffered if
    `answers_too` is true. With `shows_warnings`, warnings are not buffered, even if this function
    is called again without it.
    """
    _Held.shows_warnings |= shows_warnings
    _Held.lines, _Held.answers_too = deque(maxlen=_MOST_LINES), answers_too


def is_on() -> bool:
    """Return whether --quiet is currently holding back the command's output."""
    return _Held.lines is not None


def shows_warnings() -> bool:
    """Return whether --warnings-only is in effect."""
    return _Held.shows_warnings


def hold(text: str, *, is_answer: bool = False) -> bool:
    """Buffer a line of output if --quiet applies to it, and return whether it was buffered.

    `text` includes the newline. `is_answer` is true for a result on stdout. If False is returned,
    the caller must write the line itself.
    """
    if _Held.lines is None or (is_answer and not _Held.answers_too):
        return False
    _Held.lines.append((is_answer, text))
    return True


def end(*, went_well: bool) -> None:
    """Stop holding back output for --quiet when the command ends.

    The buffered output is discarded if the command succeeded (`went_well`), and printed otherwise.
    """
    held, _Held.lines = _Held.lines or (), None
    _Held.shows_warnings = False
    if went_well:
        return
    for is_answer, text in held:
        stream = sys.stdout if is_answer else sys.stderr
        # A closed stream is ignored, as for all other output.
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.write(text)
