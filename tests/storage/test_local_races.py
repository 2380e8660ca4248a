"""Test that exactly one of several concurrent attempts to create an object succeeds."""

from __future__ import annotations

import os
import signal
import threading
from multiprocessing import get_context
from pathlib import Path

import pytest

from bkctl.storage.base import AlreadyExistsError
from bkctl.storage.local import LocalStorage


@pytest.fixture
def storage(tmp_path: Path) -> LocalStorage:
    return LocalStorage(tmp_path / "deep" / "root")


def root_of(storage: LocalStorage) -> Path:
    return Path(storage.url.removeprefix("local://"))


def all_files(storage: LocalStorage) -> set[str]:
    root = root_of(storage)
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()}


def test_exactly_one_thread_wins_a_concurrent_create(storage: LocalStorage) -> None:
    contenders = 8
    barrier = threading.Barrier(contenders)
    won: list[bytes] = []

    def contend(content: bytes) -> None:
        barrier.wait()
        try:
            storage.create("a/lock", content)
        except AlreadyExistsError:
            return
        won.append(content)

    threads = [
        threading.Thread(target=contend, args=(bytes([i]) * 999,)) for i in range(contenders)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(won) == 1
    assert storage.read("a/lock") == won[0]
    assert all_files(storage) == {"a/lock"}


def create_in_process(arguments: tuple[Path, int]) -> int:
    root, rounds = arguments
    storage = LocalStorage(root)
    wins = 0
    for number in range(rounds):
        try:
            storage.create(f"lock-{number}", str(os.getpid()).encode())
        except AlreadyExistsError:
            continue
        wins += 1
    return wins


def test_exactly_one_of_two_processes_creates_each_name(tmp_path: Path) -> None:
    rounds = 50
    # What forks them (`tests.support.forked`) may have blocked the signal by which the pool ends
    # them.
    unblock = (signal.SIG_UNBLOCK, {signal.SIGTERM})
    with get_context("spawn").Pool(2, signal.pthread_sigmask, unblock) as pool:
        wins = pool.map(create_in_process, [(tmp_path / "root", rounds)] * 2, chunksize=1)
    assert sum(wins) == rounds
