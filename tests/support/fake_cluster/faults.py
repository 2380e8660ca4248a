"""Choose the faults of the fake cluster's RPCs, at random from a seed or by method name."""

from __future__ import annotations

import random
from dataclasses import dataclass
from enum import Enum


class Fault(Enum):
    """A fault in an RPC. Those up to MOVE_PEER change the Region before the request is checked."""

    SPLIT = "the region is split, where possible within the call's keys"
    MERGE = "the region is put into its neighbour"
    MOVE_LEADER = "another store leads"
    MOVE_PEER = "a replica moves to a store that had none, or the epoch changes as if it had"
    LATE_SPLIT = "as SPLIT, after the call was found fine and before it is applied"
    LATE_MOVE = "as MOVE_PEER, after the call was found fine and before it is applied"
    NO_LEADER = "nobody leads, for this call"
    BUSY = "the store is busy"
    TOO_MANY_FILES = "the store has too many files to take in"
    FULL = "the store's disk is full"
    CUT = "the connection is lost before anything is done"
    LOST_ANSWER = "the connection is lost after all is done"
    SLOW = "the answer takes a while"
    PD_MOVES = "another PD leads"
    PD_IS_LATE = "PD tells of regions as they were before the last changes"


@dataclass(slots=True)
class _Planned:
    """The faults of the next `times` calls of a method; `store_id` 0 matches any store."""

    method: str
    faults: tuple[Fault, ...]
    store_id: int
    times: int


class Faults:
    """A schedule of faults, initially empty. The cluster's lock protects it."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.delay = 0.02
        self.struck: list[tuple[str, int, Fault]] = []
        self._chances: list[tuple[Fault, float]] = []
        self._planned: list[_Planned] = []

    def often(self, chance: float, *faults: Fault) -> None:
        """Inject each of `faults` into later calls with probability `chance`; 0 disables them."""
        kept = [(fault, old) for fault, old in self._chances if fault not in faults]
        self._chances = kept + [(fault, chance) for fault in faults if chance]

    def next(self, method: str, *faults: Fault, store_id: int = 0, times: int = 1) -> None:
        """Inject all of `faults` into the next `times` calls of a method, such as `MultiIngest`."""
        self._planned.append(_Planned(method, faults, store_id, times))

    def stop(self) -> None:
        """Stop injecting faults."""
        self._chances.clear()
        self._planned.clear()

    def draw(self, method: str, store_id: int) -> frozenset[Fault]:
        """Return the faults for one call, and record them in `struck`. PD has `store_id` 0."""
        drawn = {fault for fault, chance in self._chances if self.random.random() < chance}
        for planned in self._planned:
            if planned.method == method and planned.store_id in (0, store_id):
                drawn |= set(planned.faults)
                planned.times -= 1
                break
        self._planned = [planned for planned in self._planned if planned.times > 0]
        ordered = sorted(drawn, key=lambda fault: fault.name)
        self.struck += [(method, store_id, fault) for fault in ordered]
        return frozenset(drawn)
