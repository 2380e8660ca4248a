"""Run concurrent operations on a storage in every possible order of their storage calls.

Each operation is a thread that pauses before every call. One paused thread at a time is resumed,
and every choice is explored. An order is abandoned when it reaches a state that was already
explored: the same objects exist, written by the same threads, and each thread has seen the same
results since it started, or since it restarted after removing its own object.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence

from bkctl.storage.base import (
    ObjectInfo,
    Storage,
    already_exists,
    changed,
    not_found,
)
from bkctl.storage.noop import NoopStorage

Step = tuple[object, ...]


class Broken(BaseException):
    """Raised in an operation's thread to abort it when its interleaving is abandoned."""


class Actor:
    """One concurrent operation: its storage calls so far, and the semaphores that schedule it."""

    def __init__(self, number: int, own: str) -> None:
        self.number, self.own = number, own
        self.seen: list[Step] = []
        self.go, self.waits = threading.Semaphore(0), threading.Semaphore(0)
        self.is_over = self.is_broken = False

    def pause(self) -> None:
        """Block until the explorer schedules this operation; raise Broken if it is aborted."""
        if not self.is_broken:
            self.waits.release()
            self.go.acquire()
        if self.is_broken:
            raise Broken


class SharedMemory(NoopStorage):
    """An in-memory storage that records which call of which operation wrote each object."""

    def __init__(self, objects: dict[str, bytes]) -> None:
        super().__init__()
        self.objects = {name: (data, (-1, 0)) for name, data in objects.items()}
        self.here = threading.local()

    @property
    def discards(self) -> bool:
        return False

    def _call(self, *what: object) -> Actor:
        actor: Actor = self.here.actor
        actor.pause()
        actor.seen.append(what)
        return actor

    def _put(self, actor: Actor, name: str, data: bytes) -> None:
        self.objects[name] = data, (actor.number, len(actor.seen))

    def _saw(self, actor: Actor, what: object) -> None:
        actor.seen[-1] = (*actor.seen[-1], what)

    def read(self, name: str, limit: int | None = None) -> bytes:
        actor = self._call("read", name)
        if name not in self.objects:
            raise not_found(self.url, name)
        data, author = self.objects[name]
        self._saw(actor, author)
        return data

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        actor = self._call("list", prefix)
        found = [name for name in sorted(self.objects) if name.startswith(prefix)]
        self._saw(actor, tuple(found))
        return iter([ObjectInfo(name, 1, 0.0) for name in found])

    def create(self, name: str, data: bytes) -> None:
        actor = self._call("create", name)
        if name in self.objects:
            raise already_exists(self.url, name)
        self._put(actor, name, data)
        self._saw(actor, "made")

    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        actor = self._call("exchange", name)
        if name not in self.objects or self.objects[name][0] != old:
            raise changed(self.url, name)
        del self.objects[name]
        self._saw(actor, "done")
        if new is not None:
            self._put(actor, name, new)
        elif name == actor.own:
            actor.seen.clear()


class Explorer:
    """Runs concurrent operations in every order of their storage calls.

    Each operation comes with the name of its own object. `orders` counts the completed orders.
    """

    def __init__(
        self, objects: dict[str, bytes], runs: Sequence[tuple[str, Callable[[Storage], None]]]
    ) -> None:
        self._objects, self._runs = objects, runs
        self._known: set[object] = set()
        self.orders = 0
        self.failures: list[BaseException] = []

    def explore(self) -> None:
        """Try all interleavings, and raise the first exception of any operation."""
        left: list[list[int]] = [[]]
        while left:
            left += self._follow(left.pop())
            if self.failures:
                raise self.failures[0]

    def _follow(self, order: list[int]) -> list[list[int]]:
        """Run one interleaving that starts with `order`; return the alternatives to explore."""
        memory = SharedMemory(self._objects)
        actors = [Actor(number, own) for number, (own, _) in enumerate(self._runs)]
        threads = [
            threading.Thread(target=self._act, args=(memory, actor, run))
            for actor, (_, run) in zip(actors, self._runs, strict=True)
        ]
        for thread, actor in zip(threads, actors, strict=True):
            thread.start()
            actor.waits.acquire()
        others: list[list[int]] = []
        done: list[int] = []
        while waiting := [actor.number for actor in actors if not actor.is_over]:
            if len(done) < len(order):
                chosen = order[len(done)]
            else:
                authors = tuple((name, by) for name, (_, by) in sorted(memory.objects.items()))
                state = (authors, tuple((tuple(actor.seen), actor.is_over) for actor in actors))
                if state in self._known:
                    break
                self._known.add(state)
                chosen = waiting[0]
                others += [[*done, other] for other in waiting[1:]]
            done.append(chosen)
            actors[chosen].go.release()
            actors[chosen].waits.acquire()
        else:
            self.orders += 1
        for thread, actor in zip(threads, actors, strict=True):
            actor.is_broken = True
            actor.go.release()
            thread.join()
        return others

    def _act(self, memory: SharedMemory, actor: Actor, run: Callable[[Storage], None]) -> None:
        memory.here.actor = actor
        try:
            run(memory)
        except Broken:
            pass
        except BaseException as e:  # noqa: BLE001 - raised again by explore
            self.failures.append(e)
        actor.is_over = True
        actor.waits.release()
