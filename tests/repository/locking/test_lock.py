"""The repository lock has one holder; stale locks are taken over and lost locks are detected."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from msgspec import structs

from bkctl.errors import RepositoryLockedError, StorageError
from bkctl.repository.locking.lock import LockLostError, RepositoryLock, Timing, repository_lock
from bkctl.repository.locking.owner import Holder, Life, parse_holder, this_process
from bkctl.storage.base import Storage, changed
from bkctl.storage.local import LocalStorage
from bkctl.storage.noop import NoopStorage
from tests.storage.servers import Clock
from tests.support.repository.lock_holders import dead_here, elsewhere

NAME = "bkctl.lock"


@pytest.fixture
def storage(tmp_path: Path) -> LocalStorage:
    return LocalStorage(tmp_path / "repository")


def make_old(storage: LocalStorage, age: float = 1e6) -> None:
    path = Path(storage.url.removeprefix("local://")) / NAME
    then = path.stat().st_mtime - age
    os.utime(path, (then, then))


def lock_on(
    storage: Storage, clock: Clock | None = None, said: list[str] | None = None
) -> RepositoryLock:
    timing = Timing() if clock is None else Timing(monotonic=clock, sleep=clock.sleep)
    return RepositoryLock(storage, "test", timing, ([] if said is None else said).append)


def held_by(storage: Storage) -> Holder:
    return parse_holder(storage.read(NAME))


def test_the_lock_is_held_in_the_block_and_removed_afterwards(storage: LocalStorage) -> None:
    with repository_lock(storage, "backup"):
        holder = held_by(storage)
        assert (holder.command, holder.pid) == ("backup", os.getpid())
        with (
            pytest.raises(
                RepositoryLockedError,
                match=rf"bkctl backup on host .*, pid {os.getpid()}, "
                r"since 20.*Z, last heartbeat 20.*Z",
            ),
            repository_lock(storage, "prune"),
        ):
            raise AssertionError("two at once")
        assert held_by(storage) == holder
    assert list(storage.list()) == []
    with pytest.raises(ZeroDivisionError), repository_lock(storage, "backup"):
        raise ZeroDivisionError
    assert list(storage.list()) == []
    assert RepositoryLockedError.exit_code == 6


def test_a_storage_that_keeps_nothing_needs_no_lock() -> None:
    with repository_lock(NoopStorage(), "backup") as lock:
        lock.check()


def test_heartbeats_continue_until_the_release(storage: LocalStorage) -> None:
    with repository_lock(storage, "backup", timing=Timing(heartbeat=0.001)):
        while held_by(storage).heartbeat < 3:
            os.sched_yield()
    assert storage.stat(NAME) is None


def test_a_remote_holder_with_a_recent_heartbeat_keeps_the_lock(storage: LocalStorage) -> None:
    storage.create(NAME, elsewhere().encode())
    clock = Clock()
    with pytest.raises(RepositoryLockedError, match="on host other, pid 77, since 2023-11-14"):
        lock_on(storage, clock).acquire()
    assert not clock.slept


@pytest.mark.parametrize("age", [1e6, -1e6])
def test_a_remote_holder_is_dead_after_the_heartbeat_timeout(
    storage: LocalStorage, age: float
) -> None:
    storage.create(NAME, elsewhere().encode())
    make_old(storage, age)
    clock, said = Clock(), list[str]()
    lock = lock_on(storage, clock, said)
    lock.acquire()
    assert 120 <= sum(clock.slept) <= 130
    assert held_by(storage).command == "test"
    assert ["looks stale" in str(said[0]), "took over" in str(said[1])] == [True, True]
    lock.release()
    assert storage.stat(NAME) is None


def test_an_old_lock_that_is_renewed_is_not_taken_over(storage: LocalStorage) -> None:
    """The clocks of two hosts may differ by days."""
    storage.create(NAME, elsewhere().encode())
    make_old(storage)
    clock = Clock()

    def beat_once(seconds: float) -> None:
        clock.sleep(seconds)
        if len(clock.slept) == 4:
            storage.write(NAME, elsewhere(heartbeat=1).encode())
            make_old(storage)

    timing = Timing(monotonic=clock, sleep=beat_once)
    with pytest.raises(RepositoryLockedError, match="other"):
        RepositoryLock(storage, "test", timing, print).acquire()
    assert len(clock.slept) == 4
    assert held_by(storage).heartbeat == 1


def test_a_lock_that_is_released_while_watched_is_acquired(storage: LocalStorage) -> None:
    storage.create(NAME, elsewhere().encode())
    make_old(storage)
    timing = Timing(monotonic=Clock(), sleep=lambda seconds: storage.delete(NAME))
    RepositoryLock(storage, "test", timing, print).acquire()
    assert held_by(storage).command == "test"


def test_a_dead_process_of_this_host_is_replaced_at_once(storage: LocalStorage) -> None:
    storage.create(NAME, dead_here().encode())
    clock = Clock()
    lock_on(storage, clock).acquire()
    assert not clock.slept
    assert held_by(storage).token != "dead"


def test_exactly_one_of_many_runs_takes_over_a_stale_lock(storage: LocalStorage) -> None:
    for _ in range(10):
        storage.write(NAME, dead_here().encode())
        barrier = threading.Barrier(4)
        won: list[RepositoryLock] = []
        refused: list[RepositoryLockedError] = []

        def contend(
            barrier: threading.Barrier = barrier,
            won: list[RepositoryLock] = won,
            refused: list[RepositoryLockedError] = refused,
        ) -> None:
            lock = lock_on(storage)
            barrier.wait()
            try:
                lock.acquire()
                won.append(lock)
            except RepositoryLockedError as e:
                refused.append(e)

        threads = [threading.Thread(target=contend) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert (len(won), len(refused)) == (1, 3)
        won[0].check()


@pytest.mark.parametrize("later", [0, 60])
@pytest.mark.parametrize("theirs", [elsewhere().encode(), b"", None])
def test_a_lost_lock_is_noticed_and_the_new_one_left_alone(
    storage: LocalStorage, theirs: bytes | None, later: int
) -> None:
    clock = Clock()
    with repository_lock(storage, "backup", timing=Timing(monotonic=clock)) as lock:
        lock.check()
        storage.delete(NAME)
        if theirs is not None:
            storage.create(NAME, theirs)
        clock.now += later
        for _ in range(2):
            with pytest.raises(LockLostError, match=r"repository lock was (taken over by|removed)"):
                lock.check()
    assert (storage.read(NAME) if theirs is not None else storage.stat(NAME)) == theirs


class Unanswering(LocalStorage):
    """A storage whose `exchange` takes effect and then, if `fails` is set, raises an error."""

    fails = False

    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        super().exchange(name, old, new)
        if self.fails:
            raise StorageError("no answer")


def test_a_check_renews_the_lock_if_a_heartbeat_is_overdue(storage: LocalStorage) -> None:
    clock = Clock()
    with repository_lock(storage, "backup", timing=Timing(monotonic=clock)) as lock:
        beats = []
        for seconds in (0, 10, 15, 1, 100):
            clock.now += seconds
            lock.check()
            beats.append(held_by(storage).heartbeat)
        assert beats == [0, 0, 1, 1, 2]


def test_a_heartbeat_without_an_answer_does_not_lose_the_lock(tmp_path: Path) -> None:
    storage = Unanswering(tmp_path)
    lock = lock_on(storage)
    lock.acquire()
    storage.fails = True
    with pytest.raises(StorageError, match="no answer"):
        lock.renew()
    storage.fails = False
    lock.renew()
    lock.check()
    lock.release()
    assert storage.stat(NAME) is None


@pytest.mark.parametrize(
    "content",
    [b"", b"{", b"[1]", b"[" * 5000, b'{"pid": "x", "host": "a\\nb", "process_started": -1}'],
)
def test_an_unreadable_lock_has_an_unknown_holder(storage: LocalStorage, content: bytes) -> None:
    storage.create(NAME, content)
    clock = Clock()
    with pytest.raises(RepositoryLockedError, match="a run on an unknown host"):
        lock_on(storage, clock).acquire()
    make_old(storage)
    lock_on(storage, clock).acquire()


def test_the_liveness_of_a_holder_process_is_detected() -> None:
    here = this_process("x", 0.0)
    assert here.life() is Life.ALIVE
    assert parse_holder(here.encode()) == here
    for other in ({"host": "x"}, {"boot_id": "x"}, {"pid_namespace": "x"}, {"process_started": 0}):
        assert structs.replace(here, **other).life() is Life.UNKNOWN
    for pid in (0, 1 << 40):
        assert structs.replace(here, pid=pid).life() is Life.UNKNOWN
    assert structs.replace(here, pid=1).life() is Life.GONE
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    started = Path(f"/proc/{child.pid}/stat").read_text().rpartition(")")[2].split()[19]
    its = structs.replace(here, pid=child.pid, process_started=int(started))
    assert its.life() is Life.ALIVE
    child.kill()
    while Path(f"/proc/{child.pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z":
        os.sched_yield()
    assert its.life() is Life.GONE
    child.communicate()
    assert its.life() is Life.GONE


def test_the_content_is_plain_json(storage: LocalStorage) -> None:
    with repository_lock(storage, "backup"):
        fields = json.loads(storage.read(NAME))
    assert {"host", "pid", "started_at", "command", "token", "heartbeat"} <= fields.keys()


def test_a_refused_renewal_neither_loses_nor_leaves_the_lock(tmp_path: Path) -> None:
    class Refusing(LocalStorage):
        def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
            if new is not None:
                raise changed(self.url, name)
            super().exchange(name, old, new)

    storage = Refusing(tmp_path)
    with repository_lock(storage, "test") as lock:
        with pytest.raises(StorageError, match="although the lock is unchanged"):
            lock.renew()
        lock.check()
    assert storage.stat(NAME) is None


def test_a_stuck_renewal_does_not_prevent_the_release(tmp_path: Path) -> None:
    renewing, released = threading.Event(), threading.Event()

    class Stuck(LocalStorage):
        def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
            if new is not None:
                renewing.set()
                released.wait(60)
            super().exchange(name, old, new)
            released.set()

    storage = Stuck(tmp_path)
    with repository_lock(storage, "test", timing=Timing(heartbeat=0, release=0)):
        assert renewing.wait(30)
    assert released.wait(30)
    assert storage.stat(NAME) is None
