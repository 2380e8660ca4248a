"""Define the choices for how much of the Raft log is applied."""

from __future__ import annotations

from enum import StrEnum


class RaftLogMode(StrEnum):
    """Which Raft log entries to apply: those known to be committed, all, or none."""

    COMMITTED = "committed"
    ALL = "all"
    IGNORE = "ignore"
