"""Conflicting repository locks exclude each other, although each is a separate storage object."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path

import pytest
from msgspec import structs

from bkctl.errors import CancelledError, RepositoryLockedError
from bkctl.repository.locking import lease as lock_object
from bkctl.repository.locking.lease import WHOLE_REPOSITORY
from bkctl.repository.locking.lock import (
    Lockable,
    LockAcquirer,
    RepositoryLock,
    Timing,
    of_store,
    pins_and_tags_lock,
    repository_lock,
)
from bkctl.repository.locking.owner import Holder, Life, this_process
from bkctl.storage.base import Storage
from bkctl.storage.local import LocalStorage
from tests.repository.locking.interleavings import Explorer
from tests.storage.servers import Clock
from tests.support.repository.lock_holders import dead_here, elsewhere
from tests.support.soak import some

WHOLE, ONE, TWO = WHOLE_REPOSITORY, of_store(7, 1), of_store(7, 2)
LIVES = (Life.ALIVE, Life.GONE)
AT_ONCE = Timing(sleep=lambda seconds: None)


def another(holder: Holder) -> Holder:
    return structs.replace(holder, token=secrets.token_hex(8))


@pytest.fixture
def fast(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the slow lookups of lock holders' processes with fixed answers."""
    alive = this_process("test", 0.0)
    monkeypatch.setattr(lock_object, "this_process", lambda command, now: another(alive))
    monkeypatch.setattr(Holder, "life", lambda holder: LIVES[holder.token == "dead"])


def take(lock: RepositoryLock, storage: Storage) -> None:
    LockAcquirer(storage, "test", AT_ONCE, lambda message: None, lock).take()


class Watch:
    """Checks that no conflicting repository locks are held, and counts successes and refusals."""

    def __init__(self, take: Callable[[RepositoryLock, Storage], None] = take) -> None:
        self.take = take
        self.holding: list[Lockable] = []
        self.came_through = self.stepped_back = 0

    def run(self, of: Lockable, storage: Storage) -> None:
        """Try to take the lock `of`, assert that no conflicting lock is held, and release it."""
        lock = RepositoryLock(storage, "test", AT_ONCE, lambda message: None, of)
        try:
            self.take(lock, storage)
        except RepositoryLockedError:
            self.stepped_back += 1
            return
        for other in self.holding:
            assert of != other, "two of a kind"
            assert WHOLE not in (of, other), "one beside who has it all"
        self.holding.append(of)
        try:
            lock.check()
        finally:
            self.holding.remove(of)
        self.came_through += 1
        lock.release()


PAIRS = ((WHOLE, ONE), (WHOLE, WHOLE), (ONE, ONE))
LEFT: tuple[tuple[Lockable, ...], ...] = ((), (WHOLE, ONE))
ONE_LEFT: tuple[tuple[Lockable, ...], ...] = ((WHOLE,), (ONE,))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("locks", "dead"),
    some(
        *product(PAIRS, LEFT),
        soak=(
            *product(PAIRS, ONE_LEFT),
            *((three, ()) for three in ((WHOLE, ONE, TWO), (WHOLE, ONE, ONE))),
        ),
    ),
    ids=lambda locks: "-".join(lock.name.rpartition("/")[2] for lock in locks) or "none",
)
def test_no_interleaving_lets_two_conflicting_runs_proceed(
    locks: tuple[Lockable, ...], dead: tuple[Lockable, ...], fast: None
) -> None:
    watch = Watch()
    left = {lock.name: dead_here().encode() for lock in dead}
    explorer = Explorer(left, [(of.name, partial(watch.run, of)) for of in locks])
    explorer.explore()
    assert explorer.orders > 1
    assert watch.came_through


def test_the_interleavings_expose_the_race_of_checking_only_first(fast: None) -> None:
    watch = Watch(look_then_take)
    runs = [(of.name, partial(watch.run, of)) for of in (WHOLE, ONE)]
    with pytest.raises(AssertionError, match="one beside who has it all"):
        Explorer({}, runs).explore()


def look_then_take(lock: RepositoryLock, storage: Storage) -> None:
    """Check for a conflicting lock and then acquire `lock`, which is unsafe under concurrency."""
    rival = ONE if lock.of == WHOLE else WHOLE
    RepositoryLock(storage, "test", AT_ONCE, print, rival).find_dead()
    lock.acquire()


@pytest.fixture
def storage(tmp_path: Path) -> LocalStorage:
    return LocalStorage(tmp_path / "repository")


def test_backups_of_different_stores_and_pins_run_concurrently(storage: LocalStorage) -> None:
    with (
        repository_lock(storage, "backup", of=ONE),
        repository_lock(storage, "backup", of=TWO),
        repository_lock(storage, "pin", of=pins_and_tags_lock()),
        repository_lock(storage, "pin", of=pins_and_tags_lock()),
    ):
        with (
            pytest.raises(RepositoryLockedError, match=r"store 1's part .* in use by bkctl backup"),
            repository_lock(storage, "backup", of=ONE),
        ):
            raise AssertionError("two of one store")
        with (
            pytest.raises(RepositoryLockedError, match="the repository is in use by bkctl"),
            repository_lock(storage, "prune"),
        ):
            raise AssertionError("a prune beside backups")
        assert storage.stat("bkctl.lock") is None
    with repository_lock(storage, "prune"):
        for of in (ONE, pins_and_tags_lock()):
            with (
                pytest.raises(RepositoryLockedError, match="in use by bkctl prune"),
                repository_lock(storage, "backup", of=of),
            ):
                raise AssertionError("a backup beside a prune")
    assert list(storage.list()) == []
    assert storage.list_folders() == ()


@pytest.mark.parametrize(
    ("mine", "theirs"), [(ONE, WHOLE), (WHOLE, ONE), (WHOLE, pins_and_tags_lock())]
)
def test_stale_conflicting_locks_are_removed(
    storage: LocalStorage, mine: Lockable, theirs: Lockable
) -> None:
    storage.create(theirs.name, dead_here().encode())
    said: list[str] = []
    with repository_lock(storage, "test", of=mine, notify=said.append):
        assert [info.name for info in storage.list()] == [mine.name]
    assert "took over the lock of bkctl backup on host" in said[0]


def test_a_lock_that_is_being_removed_blocks_no_backup(storage: LocalStorage) -> None:
    clearing = structs.replace(this_process("backup", 0.0), is_clearing=True)
    storage.create("bkctl.lock", clearing.encode())
    with repository_lock(storage, "backup", of=ONE):
        pass
    with pytest.raises(RepositoryLockedError), repository_lock(storage, "prune"):
        raise AssertionError("it is held")


def test_a_remote_store_lock_that_looks_stale_is_watched(storage: LocalStorage) -> None:
    storage.create(ONE.name, elsewhere().encode())
    path = Path(storage.url.removeprefix("local://")) / ONE.name
    os.utime(path, (1, 1))
    clock = Clock()
    timing = Timing(monotonic=clock, sleep=clock.sleep)
    with repository_lock(storage, "prune", timing=timing):
        assert sum(clock.slept) == pytest.approx(120, abs=5)
        assert storage.stat(ONE.name) is None


def test_a_waiting_run_acquires_the_lock_when_it_is_free(storage: LocalStorage) -> None:
    clock, said = Clock(), list[str]()
    storage.create("bkctl.lock", elsewhere().encode())

    def sleep(seconds: float) -> None:
        clock.sleep(seconds)
        if clock.now > 1300:
            storage.delete("bkctl.lock")

    timing = Timing(monotonic=clock, sleep=sleep)
    with repository_lock(
        storage, "backup", timing=timing, of=ONE, wait=600, notify=said.append
    ) as lock:
        lock.check()
    assert 1300 < clock.now < 1310
    assert [str(line).rpartition(";")[2] for line in said] == [" waiting 600 s at most"]


@pytest.mark.thorough
@pytest.mark.parametrize("of", [WHOLE, ONE], ids=["whole", "store"])
def test_a_waiting_run_fails_after_the_timeout(storage: LocalStorage, of: Lockable) -> None:
    clock = Clock()
    storage.create("bkctl.lock", elsewhere().encode())
    timing = Timing(monotonic=clock, sleep=clock.sleep)
    with (
        pytest.raises(RepositoryLockedError, match="try again when that run has ended"),
        repository_lock(storage, "backup", timing=timing, of=of, wait=600),
    ):
        raise AssertionError("it is held")
    assert sum(clock.slept) == pytest.approx(600)


def test_waiting_ends_when_the_run_is_cancelled(storage: LocalStorage) -> None:
    clock = Clock()
    storage.create("bkctl.lock", elsewhere().encode())

    timing = Timing(monotonic=clock, sleep=clock.sleep)
    with (
        pytest.raises(CancelledError),
        repository_lock(
            storage, "backup", timing=timing, wait=600, is_cancelled=lambda: clock.now > 1010
        ),
    ):
        raise AssertionError("it is held")
    assert clock.now < 1012
