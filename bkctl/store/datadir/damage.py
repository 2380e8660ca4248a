"""Record what was repaired and what is in doubt when a corrupt store is opened for rescue."""

from __future__ import annotations

from msgspec import Struct

DATA_START, DATA_END = b"z", b"{"
"""The bounds of all user data among the keys that RocksDB stores."""


class UncertainKeys(Struct, frozen=True):
    """A key range that can be read, but whose rows may be missing, outdated or already deleted.

    `lower` and `upper` are the range `[lower, upper)`, in the form that RocksDB stores. `why` names
    the corrupt file and the consequence.
    """

    why: str
    lower: bytes = DATA_START
    upper: bytes = DATA_END


class DamageLog:
    """Collects the findings of the steps that open one store for rescue.

    - `repairs`: a message for each corrupt or missing file that was worked around without any loss.
    - `uncertain`: the key ranges for which the store's data may not be current.
    """

    def __init__(self) -> None:
        self.repairs: list[str] = []
        self.uncertain: list[UncertainKeys] = []
