"""State how far later backups have checked a read of a log."""

from __future__ import annotations

from msgspec import Struct


class CrossCheck(Struct, frozen=True):
    """The `backup` that proves a read, or else the time after which none does.

    `partly` is a backup that agrees with the log, but proves only the keys that were not written
    between the time that is read and its own.
    """

    backup: str = ""
    unchecked_after: int = 0
    partly: str = ""
