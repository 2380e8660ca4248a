"""A cloud reader returns the right bytes, in few requests, with bounded memory and waste."""

import random
import threading

import pytest

from bkctl.storage.base import TransientError
from bkctl.storage.cloud import reader as module
from bkctl.storage.cloud.reader import Budget, CloudReader

MIB = 1 << 10
"""A KiB stands for a MiB, because the module's sizes are scaled down."""
CONTENT = random.Random(1).randbytes(100 * MIB)


@pytest.fixture(autouse=True)
def scaled(monkeypatch):
    for name in ("REQUEST_BYTES", "_MOST_AHEAD", "_BUDGET", "_LEAST_REQUEST", "_KEPT", "_NEAR"):
        monkeypatch.setattr(module, name, getattr(module, name) >> 10)


@pytest.fixture
def unthreaded(monkeypatch):
    monkeypatch.setattr(threading.Thread, "start", threading.Thread.run)


def opened(requests, tail=0, budget=None, before=lambda: None):
    def get(offset, length):
        assert 0 <= offset < offset + length <= len(CONTENT)
        before()
        requests.append((offset, length))
        return CONTENT[offset : offset + length]

    return CloudReader(get, len(CONTENT), None, CONTENT[len(CONTENT) - tail :], budget or Budget())


def read(reader, start, stop, step=MIB // 2):
    for offset in range(start, stop, step):
        length = min(step, stop - offset)
        assert reader.read_at(offset, length) == CONTENT[offset : offset + length]


@pytest.mark.parametrize("seed", range(20))
def test_any_reads_and_failures_give_the_objects_bytes(seed):
    draw, faults, offset = random.Random(seed), random.Random(seed), 0

    def fail():
        if faults.random() < 0.1:
            raise TransientError("cut")

    reader = opened([], draw.choice([0, 64, 4 * MIB, len(CONTENT)]), before=fail)
    for _ in range(400):
        if draw.random() < 0.1:
            offset = max(0, offset + draw.randint(-9 * MIB, 9 * MIB)) % (len(CONTENT) + 9)
        if seed % 2 and draw.random() < 0.1:
            reader.expect(offset, offset + draw.randrange(30 * MIB))
        if draw.random() < 0.005:
            reader.release()
        length = draw.choice([0, 1, 30, MIB, 5 * MIB, 20 * MIB])
        try:
            assert reader.read_at(offset, length) == CONTENT[offset : offset + length]
        except TransientError:
            continue
        offset = (offset + length) % (len(CONTENT) + 9)


def test_requests_overlap():
    reader = opened([], before=threading.Barrier(3, timeout=60).wait)
    reader.expect(0, 12 * MIB)
    read(reader, 0, 12 * MIB)


def test_an_announced_range_is_downloaded_once_despite_detours(unthreaded):
    reader = opened(requests := [], tail=64)
    reader.expect(10 * MIB, 49 * MIB)
    read(reader, len(CONTENT) - 64, len(CONTENT))
    for offset in range(10 * MIB, 48 * MIB, MIB):
        read(reader, offset, offset + MIB + 100)
    assert requests == [(at * MIB, min(4, 49 - at) * MIB) for at in range(10, 49, 4)]


@pytest.mark.parametrize("step", [32, MIB, 4 * MIB])
@pytest.mark.parametrize("stop", [1, 8, 61])
def test_a_guess_wastes_little(unthreaded, stop, step):
    read(opened(requests := []), 0, stop * MIB, step)
    size = sum(length for _, length in requests)
    assert (stop > 8) + stop * MIB <= size <= 1.25 * stop * MIB
    assert len(requests) <= min(80, stop * MIB // step + 4)


def test_an_empty_announcement_turns_guessing_off(unthreaded):
    reader = opened(requests := [])
    reader.expect(0, 0)
    read(reader, 0, 30 * MIB, MIB)
    assert requests == [(at * MIB, MIB) for at in range(30)]


def test_many_readers_share_the_memory(unthreaded):
    budget, requests = Budget(), []
    readers = [opened(requests, budget=budget) for _ in range(100)]
    for each in readers:
        each.expect(0, each.size)
    for offset in range(0, 10 * MIB, 200):
        for each in readers:
            read(each, offset, offset + 200)
        assert sum(length for _, length in requests) - 100 * (offset + 200) <= 32 * MIB
    for each in readers:
        each.close()
    assert budget.share_of(readers[0]) == 12 * MIB


def test_a_retry_does_not_meet_earlier_failures(unthreaded):
    outage = [TransientError("down")] * 3

    def fail():
        if outage:
            raise outage.pop()

    reader = opened([], before=fail)
    reader.expect(0, reader.size)
    with pytest.raises(TransientError):
        reader.read_at(0, 1)
    read(reader, 0, reader.size)
