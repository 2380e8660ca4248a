"""The current state of a simulated store. One simulated history of a store is called a life.

Each step that advances it is a function with its own random generator, so that removing one step
does not change the others.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from tests.system.simulation.keys import KEYS
from tests.system.simulation.site import Site
from tests.system.simulation.store import Region, Store
from tests.system.simulation.truth import Truth, Version


@dataclass
class Lock:
    """An unresolved transaction lock; a `value` of None is a delete."""

    start_ts: int
    value: bytes | None


@dataclass
class Place:
    """A simulated Region; `is_away` is set while it is on another store."""

    id: int
    start: bytes
    end: bytes
    version: int = 1
    is_away: bool = False

    def has(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)


@dataclass
class Life(Site):
    """The state of one simulation: the store, its Regions and locks, and the reference model."""

    truth: Truth = field(default_factory=lambda: Truth(KEYS))
    regions: list[Place] = field(default_factory=lambda: [Place(2, b"", b"")])
    locks: dict[bytes, Lock] = field(default_factory=dict)
    dropped: dict[bytes, list[tuple[bytes, Version]]] = field(default_factory=dict)
    """The rows that tables had when they were dropped, which a restore may bring back."""
    has_tables: bool = False
    holds_gc: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        self.store = Store(self.folder / "store", self.clock)
        self.next_id = 4
        self.tell_regions()

    def close(self) -> None:
        self.store.close()

    def commit_times(self) -> set[int]:
        return self.truth.commit_times()

    def place_of(self, key: bytes) -> Place:
        return next(place for place in self.regions if place.has(key))

    def has(self, key: bytes) -> bool:
        """Whether the key's region is on this store."""
        return not self.place_of(key).is_away

    @property
    def gaps(self) -> frozenset[bytes]:
        """The keys that this store does not have."""
        return frozenset(key for key in self.truth.keys if not self.has(key))

    def tell_regions(self) -> None:
        """Write the metadata of the store's current Regions to the store."""
        own: list[Region] = [
            (each.id, each.start, each.end, each.version)
            for each in self.regions
            if not each.is_away
        ]
        self.store.set_regions(own)
