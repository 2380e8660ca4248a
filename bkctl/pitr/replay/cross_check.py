"""State how far later backups have checked a read of a log."""

from __future__ import annotations

from msgspec import Struct


class CrossCheck(Struct, frozen=True):
    """The `backup` that a read was checked against, or else the time after which none could."""

    backup: str = ""
    unchecked_after: int = 0
