"""Record what was repaired and what is in doubt when a corrupt store is opened for rescue."""

from __future__ import annotations

from msgspec import Struct

from bkctl.errors import Advice
from bkctl.keys import KeyRange, KeySet

DATA_START, DATA_END = b"z", b"{"
"""The bounds of all user data among the keys that RocksDB stores."""
ALL_DATA = KeySet((KeyRange(DATA_START, DATA_END),))
LOST = "lost"
"""The directory to which RocksDB's repair moves the files that it does not use."""
REBUILD_OPTIONS = "--skip-damaged --recovery rebuild"
"""The options that error messages advise if a store's metadata is lost."""
WITH_NEWEST_MANIFEST = Advice(
    "To read the store with its newest valid MANIFEST", {"skip_damaged": True}
)


def region_data_keys(start_key: bytes, end_key: bytes) -> KeyRange:
    """Convert a Region's boundaries to a range of data keys, whose end key is never empty."""
    return KeyRange(DATA_START + start_key, DATA_START + end_key if end_key else DATA_END)


class UncertainKeys(Struct, frozen=True):
    """A key range that can be read, but whose rows may be missing, outdated or already deleted.

    `lower` and `upper` are the range `[lower, upper)`, in the form that RocksDB stores. `why` names
    the corrupt file and the consequence. `has_lost_records` is set if records are known to be gone.
    `is_raw_only` is set if transactional data is not affected. `has_lost_writes` is set if the
    WAL lacks writes, so that the Raft index overstates what the store has.
    """

    why: str
    lower: bytes = DATA_START
    upper: bytes = DATA_END
    has_lost_records: bool = False
    is_raw_only: bool = False
    has_lost_writes: bool = False


class DamageLog:
    """Collects the findings of the steps that open one store for rescue.

    - `repairs`: a message for each corrupt or missing file that was worked around without any loss.
    - `uncertain`: the key ranges for which the store's data may not be current.
    - `has_lost_regions`: whether the store is read without its Region records and Raft log.
    """

    def __init__(self) -> None:
        self.repairs: list[str] = []
        self.uncertain: list[UncertainKeys] = []
        self.has_lost_regions = False

    def lose_regions(self, why: str) -> None:
        """Record that the Region records and Raft log are unusable, so all keys are uncertain."""
        self.has_lost_regions = True
        self.uncertain.append(
            UncertainKeys(
                f"{why}; all keys are read without Region records and without the Raft log, so "
                "recent writes may be missing, and rows that were deleted, or moved to another "
                "store, can reappear"
            )
        )
