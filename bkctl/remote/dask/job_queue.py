"""Queue jobs for hosts, so that each host takes first the jobs whose data it stores."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Collection
from typing import Generic, TypeVar

_T = TypeVar("_T")


class JobQueue(Generic[_T]):
    """A first-in, first-out queue whose jobs can prefer some stores, named by their addresses."""

    def __init__(self) -> None:
        self._jobs: OrderedDict[int, tuple[_T, Collection[str]]] = OrderedDict()
        self._near: defaultdict[str, OrderedDict[int, None]] = defaultdict(OrderedDict)
        self._count = 0

    def __len__(self) -> int:
        return len(self._jobs)

    def add(self, job: _T, near: Collection[str] = ()) -> None:
        """Queue a job that runs best on the host of one of the stores `near`."""
        self._count += 1
        self._jobs[self._count] = job, frozenset(near)
        for address in near:
            self._near[address][self._count] = None

    def take_near(self, address: str) -> _T | None:
        """Remove and return the oldest job that prefers this store, or return None."""
        own = self._near.get(address)
        return self._take(next(iter(own))) if own else None

    def take_oldest(self) -> _T | None:
        """Remove and return the oldest job, or return None."""
        return self._take(next(iter(self._jobs))) if self._jobs else None

    def _take(self, number: int) -> _T:
        job, near = self._jobs.pop(number)
        for address in near:
            del self._near[address][number]
        return job
