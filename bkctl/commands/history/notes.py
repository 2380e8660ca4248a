"""Log the notes about a history or an undo plan, and derive the exit code from them."""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.history.model import NoQuorum
from bkctl.process.events import Doubt, Routine
from bkctl.source.outcome import published_exit_code
from bkctl.ui.terminal import log


def log_notes(notes: Sequence[str]) -> None:
    """Log each note once: as information if it is `Routine`, and otherwise as a warning."""
    for note in dict.fromkeys(notes):
        (log.info if isinstance(note, Routine) else log.warning)("note", note)


def exit_code(notes: Sequence[str], *, is_incomplete: bool) -> int:
    """Return the exit code of a command that has finished with these notes."""
    return published_exit_code(
        is_damaged=is_incomplete or any(isinstance(each, Doubt) for each in notes),
        has_minority=any(isinstance(each, NoQuorum) for each in notes),
    )
