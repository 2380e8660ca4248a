"""Give each store its own queue of checksums, so that a busy store delays no other."""

from __future__ import annotations

import heapq
from collections import Counter

from bkctl.clients.pacing import MOST_SLOTS

MOST_RUNNING = MOST_SLOTS + 1
"""The number of requests that keeps one store at its pace."""


class StoreQueues[Item]:
    """Items that wait for their stores, each with its turn. It is not thread-safe.

    A store that has failed refuses at once for a while. So that it does not use up its queue
    meanwhile, it gets its items only as fast as the other stores answer, while those have work.
    """

    def __init__(self) -> None:
        self._waiting: dict[int, list[tuple[int, int, Item]]] = {}
        self._running: Counter[int] = Counter()
        self._resumes_at: dict[int, int] = {}
        self._added = self._answers = 0

    def __len__(self) -> int:
        return sum(map(len, self._waiting.values()))

    @property
    def has_healthy_work(self) -> bool:
        """Whether a store whose last request did not fail has an item, waiting or running."""
        healthy = self._waiting.keys() - self._resumes_at.keys()
        return any(self._waiting[each] or self._running[each] for each in healthy)

    def add(self, store: int, turn: int, item: Item) -> None:
        """Put an item into a store's queue."""
        self._added += 1
        heapq.heappush(self._waiting.setdefault(store, []), (turn, self._added, item))

    def take(self) -> tuple[int, Item] | None:
        """Return the least occupied store that has room and its first item, or None."""
        ready = [
            (self._running[store], queue[0][0], store)
            for store, queue in self._waiting.items()
            if queue and self._has_room(store)
        ]
        if not ready:
            return None
        store = min(ready)[-1]
        self._running[store] += 1
        return store, heapq.heappop(self._waiting[store])[-1]

    def finish(self, store: int, *, is_answered: bool) -> None:
        """Note the end of an item that was taken."""
        self._running[store] -= 1
        if is_answered:
            self._answers += 1
            self._resumes_at.pop(store, None)
        else:
            self._resumes_at[store] = self._answers + len(self._waiting) - 1

    def _has_room(self, store: int) -> bool:
        if store in self._resumes_at and self.has_healthy_work:
            return not self._running[store] and self._answers >= self._resumes_at[store]
        return self._running[store] < MOST_RUNNING
