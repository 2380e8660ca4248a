"""Define the choices for the priority of the processes that read a store."""

from __future__ import annotations

from enum import StrEnum


class Priority(StrEnum):
    """The CPU and I/O priority of the readers; `auto` is low if TiKV has the store open."""

    AUTO = "auto"
    LOW = "low"
    NORMAL = "normal"

    def is_low(self, *, is_live: bool) -> bool:
        """Return whether to lower the priority for a store; `is_live` says that it is in use."""
        return is_live if self is Priority.AUTO else self is Priority.LOW
