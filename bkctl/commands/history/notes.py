"""Log the notes about a history or an undo plan, and derive the exit code from them."""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.history.model import NoQuorum
from bkctl.process.events import Doubt
from bkctl.ui.terminal import log
from bkctl.verdict.decision import finished_code
from bkctl.verdict.notice import Message


def log_notes(notes: Sequence[Message]) -> None:
    """Log each note once: as information if it is routine, and otherwise as a warning."""
    for note in dict.fromkeys(notes):
        log.tell(note, "note")


def exit_code(notes: Sequence[Message], *, is_incomplete: bool) -> int:
    """Return the exit code of a command that has finished with these notes."""
    return finished_code(
        is_partial=is_incomplete or any(isinstance(each, Doubt) for each in notes),
        has_minority=any(isinstance(each, NoQuorum) for each in notes),
    )
