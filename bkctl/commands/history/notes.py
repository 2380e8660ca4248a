"""Bring the notes about a history or an undo plan to the running command's verdict."""

from __future__ import annotations

from collections.abc import Sequence

from bkctl.commands.runtime.verdict import current_verdict
from bkctl.ui.terminal import log
from bkctl.verdict.notice import Message, Notice, is_routine


def admit_notes(notes: Sequence[Message]) -> None:
    """Raise the refusal if a note stops this command, and otherwise log each one once."""
    facts = [each for each in notes if isinstance(each, Notice) and not is_routine(each)]
    current_verdict().admit(facts)
    for note in notes:
        if note not in facts:
            log.tell_once(note, "note")
