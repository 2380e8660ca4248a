"""Test when a wait for locks opens stores again, and which."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from bkctl.mvcc.format.lock import BlockingLock
from bkctl.mvcc.scan.lock_watch import LockNews, LockQuery
from bkctl.regions.plan import BackupRange
from bkctl.regions.region_map import whole_key_space
from bkctl.source.dispatch.retry_gate import RetryGate
from bkctl.source.locks import Ask, Timeout, wait_for_locks
from bkctl.source.results import LOCKED, RangeFailure, RunResult
from tests.support.source.clock import Time

LOCK = BlockingLock(b"key", b"primary", 10)
RANGE = BackupRange(whole_key_space().regions[0], b"", b"", is_raw=False)
IDLE, BUSY = LockNews(False, is_complete=True), LockNews(True, is_complete=True)
ENDED, UNSEEN = replace(BUSY, ended=frozenset({LOCK})), LockNews()

Script = Callable[[int], LockNews]


class Scripted:
    def __init__(self, script: Script, time: Time) -> None:
        self.script, self.time = script, time

    def look(self, query: LockQuery) -> LockNews:
        assert query.locks == {LOCK}
        return self.script(round(self.time.now))

    def close(self) -> None:
        pass


def retries(
    *scripts: Script, time: Time | None = None, ask: Ask | None = None, bypassed: Sequence[int] = ()
) -> list[tuple[int, list[int]]]:
    """Wait ten minutes for a lock on store 0 that stays; return each retry's time and stores."""
    clock, found = time or Time(), []
    watches = [Scripted(script, clock) for script in scripts]
    query = LockQuery(frozenset(), 100, True)
    gate = RetryGate(watches, query, clock.clock, ask=ask, bypassed=bypassed)

    def again(ranges: list[BackupRange]) -> RunResult:
        if ranges:
            found.append((round(clock.now), sorted(gate.stores)))
        return RunResult(failures=[RangeFailure(RANGE, LOCKED, "", LOCK.key, LOCK)])

    timeout = Timeout(600, clock.clock, clock.pause)
    wait_for_locks(again([]), timeout, again, lambda: False, is_due=gate.is_due)
    return found


def test_unchanged_stores_are_not_opened() -> None:
    assert retries(lambda _: IDLE, lambda _: IDLE) == []


def test_busy_stores_are_opened_rarely_and_when_the_time_is_up() -> None:
    found = retries(lambda _: BUSY, lambda _: BUSY, lambda _: IDLE)
    assert [(round(at, -1), stores) for at, stores in found] == [
        (60, [0]),
        (240, [0, 1]),
        (600, [0, 1]),
    ]


def test_intervals_grow_if_the_wal_cannot_be_followed() -> None:
    times = [at for at, _ in retries(lambda _: UNSEEN)]
    assert (times[0], len(times), times[-1]) == (2, 6, 600)


def test_the_end_of_a_lock_opens_its_store_and_a_store_that_saw_it() -> None:
    def sees(at: int) -> LockNews:
        return ENDED if at == 10 else IDLE

    assert retries(sees, sees, sees)[0] == (10, [0])
    assert retries(lambda _: IDLE, lambda _: BUSY, sees)[0] == (10, [0, 2])


def test_no_store_is_opened_while_the_cluster_says_that_the_transaction_runs() -> None:
    time = Time()

    def ask(locked: Sequence[RangeFailure]) -> list[RangeFailure | None]:
        return [None if 299 < time.now < 301 else replace(each, is_held=True) for each in locked]

    assert retries(lambda _: UNSEEN, lambda _: UNSEEN, time=time, ask=ask) == [(300, [0])]


def test_a_bypassed_transaction_needs_no_change_in_the_store() -> None:
    assert retries(lambda _: IDLE, lambda _: IDLE, bypassed=[LOCK.start_ts]) == [(2, [0])]
