"""Create transactions whose client died at a random step, and compute their correct outcomes.

The outcome (`Orphan.commit_ts`) follows from the commit protocol and the client's completed steps.
It does not depend on stored records, or on how bkctl or the fake cluster resolves locks.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace

from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.records import Lock

HOUR = 3600_000 << 18


@dataclass(frozen=True, slots=True)
class Orphan:
    """A transaction that puts `values`; the first key is its primary key.

    The client has locked the keys in `prewritten`. It has committed those in `done` at the
    timestamp `at`, or rolled them back if `at` is 0. An async commit succeeds once all keys are
    prewritten, at the greatest of their min_commit_ts values, which are in `floors`.
    """

    start_ts: int
    values: dict[bytes, bytes]
    prewritten: tuple[bytes, ...]
    done: tuple[bytes, ...] = ()
    at: int = 0
    is_async: bool = False
    is_alive: bool = False
    is_pessimistic: bool = False
    floors: dict[bytes, int] = field(default_factory=dict)

    @property
    def primary(self) -> bytes:
        return next(iter(self.values))

    @property
    def kind(self) -> str:
        """A description of the state in which the client left the transaction."""
        if self.is_alive:
            return "alive"
        if self.done:
            return "committed in part" if self.at else "rolled back in part"
        if self.primary not in self.prewritten:
            return "without a primary"
        if self.is_async:
            is_whole = set(self.prewritten) == set(self.values)
            return "async commit" if is_whole else "async commit in part"
        return "pessimistic" if self.is_pessimistic else "prewritten"

    @property
    def commit_ts(self) -> int | None:
        """The commit timestamp: 0 if it must be rolled back, and None if it is still running."""
        if self.done:
            return self.at
        if self.is_alive:
            return None
        if self.is_async and set(self.prewritten) == set(self.values):
            return max(self.floors.values())
        return 0

    def leave_in(self, cluster: Cluster) -> None:
        """Write the transaction's locks and write records to the cluster."""
        for key in self.prewritten:
            if key in self.done:
                if self.at:
                    cluster.commit(key, self.start_ts, self.at, self.values[key])
                else:
                    cluster.roll_back(key, self.start_ts)
                continue
            value = self.values[key]
            lock = Lock(
                "S" if self.is_pessimistic and key == self.primary else "P",
                self.primary,
                self.start_ts,
                # Heartbeats extend only the primary lock's TTL.
                ttl=7200_000 if self.is_alive and key == self.primary else 3000,
                short_value=value if len(value) <= 255 else None,
                for_update_ts=self.start_ts if self.is_pessimistic else 0,
            )
            if self.is_async:
                others = tuple(self.values)[1:] if key == self.primary else ()
                floor = self.floors[key]
                lock = replace(lock, is_async=True, min_commit_ts=floor, secondaries=others)
            elif self.is_alive:
                # A reader with a later timestamp would push min_commit_ts forward.
                lock = replace(lock, min_commit_ts=self.start_ts + 1)
            if lock.kind == "S":
                lock = replace(lock, short_value=None)
            is_long = lock.kind == "P" and lock.short_value is None
            cluster.lock(key, lock, value if is_long else None)


def draw_orphans(draw: random.Random, first_ts: int, count: int) -> list[Orphan]:
    """Return `count` random transactions from `first_ts` on, with disjoint, scattered keys."""
    found = []
    for number in range(count):
        start_ts = first_ts + number * 1000
        size = draw.randint(1, 4)
        keys = [bytes([draw.randint(1, 250)]) + b"%03d%d" % (number, at) for at in range(size)]
        values = {key: bytes([65 + number % 26]) * draw.choice((1, 20, 400)) for key in keys}
        found.append(_draw(draw, Orphan(start_ts, values, tuple(keys))))
    return found


def _draw(draw: random.Random, whole: Orphan) -> Orphan:
    """Return the transaction as it is after its client has reached a random step."""
    keys, start_ts = whole.prewritten, whole.start_ts
    end = draw.choice(("prewriting", "prewritten", "committing", "rolling back", "alive"))
    if draw.random() < 0.4:
        floors = {key: start_ts + draw.randint(1, 400) for key in keys}
        whole = replace(whole, is_async=True, floors=floors)
    elif draw.random() < 0.3:
        whole = replace(whole, is_pessimistic=True)
    if end == "alive":
        return replace(whole, is_alive=True)
    if end == "prewriting":
        got = tuple(key for key in keys if draw.random() < 0.5)
        return replace(whole, prewritten=got)
    if end == "prewritten":
        return whole
    # The primary key ends first, but another client may resolve any key of an async commit.
    done = (keys[0], *(key for key in keys[1:] if draw.random() < 0.4))
    if whole.is_async and draw.random() < 0.5:
        done = (draw.choice(keys),)
    at = 0
    if end == "committing":
        at = max(whole.floors.values(), default=start_ts + draw.randint(1, 400))
    return replace(whole, done=done, at=at, is_pessimistic=False)


def expected(orphans: list[Orphan], ts: int) -> dict[bytes, bytes]:
    """Return the values that are visible at `ts` once all abandoned transactions are resolved."""
    return {
        key: value
        for orphan in orphans
        if orphan.commit_ts and orphan.commit_ts <= ts
        for key, value in orphan.values.items()
    }
