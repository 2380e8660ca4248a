"""The wait for the other stores' states."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from bkctl.backup.parts.replica_selection import Waiting
from bkctl.source.locks import Timeout

RECORDS: Any = SimpleNamespace(others_signature=lambda: "new")


def expired() -> Waiting:
    now = [0.0]
    waiting = Waiting(Timeout(300, lambda: now[0]))
    now[0] = 330
    return waiting


def test_states_that_came_during_a_long_comparison_get_one_more_look() -> None:
    waiting = expired()
    assert waiting.for_change(RECORDS, "old")
    assert not waiting.for_change(RECORDS, "old")


def test_unchanged_states_get_no_look_after_the_timeout() -> None:
    assert not expired().for_change(RECORDS, "new")
