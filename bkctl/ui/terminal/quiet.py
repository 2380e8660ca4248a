"""What is held back of a command's words (--quiet), until it is known how it ends.

Of a run that went well nothing is said; of any other all that it would have said.
"""

from __future__ import annotations

import contextlib
import sys
from collections import deque

_MOST_LINES = 10_000


class _Held:
    """`lines` are None where nothing is held back; each is (whether it is an answer, text)."""

    lines: deque[tuple[bool, str]] | None = None
    answers_too = False


def begin(*, answers_too: bool) -> None:
    """Hold back from here on what is said on stderr, but for errors, and the answer on stdout."""
    _Held.lines, _Held.answers_too = deque(maxlen=_MOST_LINES), answers_too


def is_on() -> bool:
    """Whether anything is held back."""
    return _Held.lines is not None


def hold(text: str, *, is_answer: bool = False) -> bool:
    """Keep a line, with its end, for later; False where it is to be written now."""
    if _Held.lines is None or (is_answer and not _Held.answers_too):
        return False
    _Held.lines.append((is_answer, text))
    return True


def end(*, went_well: bool) -> None:
    """Say what was held back, unless all went well; hold nothing back any more."""
    held, _Held.lines = _Held.lines or (), None
    if went_well:
        return
    for is_answer, text in held:
        stream = sys.stdout if is_answer else sys.stderr
        # As with any line that goes there: a closed stream is no error.
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.write(text)
