"""Tests how the status of a lock's transaction is looked up, on stores in memory."""

from itertools import islice
from types import SimpleNamespace

import pytest

from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE, versioned_key
from bkctl.mvcc.format.lock import DecidedLock, Lock, UnreadableStatus, parse_lock
from bkctl.mvcc.scan import lock_resolution
from bkctl.mvcc.scan.lock_bypass import Bypass, is_pushed_past
from bkctl.mvcc.scan.lock_resolution import (
    DecidedLocks,
    LockDecider,
    WithDecided,
    committed_records,
)
from tests.support.handmade_backups import write_record
from tests.support.mvcc.locks import START, Locks, lock

LOCK = parse_lock(lock())


def scan_of(records):
    left = iter(records)
    return SimpleNamespace(take=lambda count: list(islice(left, int(count))))


class Store(Locks):
    """A store with `locks` by raw key, and `writes` by (raw key, commit timestamp)."""

    def __init__(self, writes=(), locks=()):
        super().__init__(dict(locks))
        self.writes = {versioned_key(*key): value for key, value in dict(writes).items()}
        self.scans = 0

    def scan(self, family, lower, upper, readahead):
        assert (family, readahead) == ("write", 0)
        self.scans += 1
        return scan_of(each for each in sorted(self.writes.items()) if lower <= each[0] < upper)


def decided(commit_ts, *, is_presumed=False):
    return DecidedLock(b"k", b"p", START, commit_ts, is_presumed)


@pytest.mark.parametrize(
    ("writes", "expected"),
    [
        ({105: write_record(b"P", START), 109: write_record(b"P", 107)}, decided(105)),
        ({START: write_record(b"R", START)}, decided(None)),
        ({START: write_record(b"P", 90) + b"R"}, decided(None)),
        ({START: write_record(b"P", 90)}, None),
        ({105: write_record(b"P", 90) + b"R"}, None),
        ({START - 1: b"corrupt, and too old to matter"}, None),
    ],
    ids=["commit", "rollback", "overlapped", "other commit", "other rollback", "older"],
)
def test_the_primary_keys_record_on_any_store_decides(writes, expected):
    store = Store({(b"p", ts): each for ts, each in writes.items()})
    assert LockDecider(lambda: [Store(), store]).decide(b"k", LOCK) == expected


def test_a_corrupt_record_of_the_primary_key_is_named():
    store = Store({(b"p", 105): b"?"})
    with pytest.raises(CorruptionError, match=versioned_key(b"p", 105).hex().upper()):
        LockDecider(lambda: [store]).decide(b"k", LOCK)


def test_a_status_is_inferred_only_in_an_offline_cluster():
    locks = {b"p": lock(min_commit_ts=103, secondaries=(b"s",))}
    store = Store({(b"s", 104): write_record(b"P", START)}, locks)
    assert LockDecider(lambda: [store]).decide(b"k", LOCK) is None
    offline = LockDecider(lambda: [store], lambda key: store)
    assert offline.decide(b"k", LOCK) == decided(104, is_presumed=True)
    store = Store({(b"p", 105): write_record(b"P", START)})
    assert LockDecider(lambda: [store], lambda key: store).decide(b"k", LOCK) == decided(105)


def test_a_limited_number_of_statuses_is_remembered(monkeypatch):
    monkeypatch.setattr(lock_resolution, "_REMEMBERED", 2)
    store = Store()
    decider = LockDecider(lambda: [store])
    for start_ts in 1, 2, 1, 3, 1:
        decider.decide(b"k", parse_lock(lock(start_ts=start_ts)))
    assert store.scans == 4


@pytest.mark.parametrize(("start_ts", "reason"), [(START, "locked too"), (7, "another store")])
def test_the_reason_for_an_unknown_status_is_given(start_ts, reason):
    stores = [Store(), Store(locks={b"p": lock(start_ts=start_ts)})]
    assert reason in LockDecider(lambda: stores).why_undecided(LOCK)


def test_earlier_results_answer_for_all_locks_of_a_transaction():
    other = parse_lock(lock(start_ts=7))
    known = DecidedLocks([DecidedLock(b"first", b"p", START, 105)])
    assert (known.decide(b"k", LOCK), known.decide(b"k", other)) == (decided(105), None)
    for transaction in (b"p", 7), None:
        known = DecidedLocks([decided(105), UnreadableStatus("a block is corrupt", transaction)])
        assert known.decide(b"k", LOCK) == decided(105)
        with pytest.raises(CorruptionError, match="a block is corrupt"):
            known.decide(b"k", other)
    assert DecidedLocks([UnreadableStatus("corrupt", (b"p", 7))]).decide(b"k", LOCK) is None


def data_key(raw_key):
    return versioned_key(raw_key, 0)[:-TS_SIZE]


@pytest.mark.parametrize(("commit_ts", "is_seen"), [(105, True), (106, False), (None, False)])
def test_locks_that_committed_by_the_end_become_write_records(commit_ts, is_seen):
    locks = {b"a": lock(b"L"), b"b": lock(), b"c": lock(b"D"), b"d": lock() + b"v\2xy"}
    locks[b"e"] = lock(start_ts=7)
    stored = ((data_key(key), value) for key, value in locks.items())
    records = {b"b": (b"P", START), b"c": (b"D", START), b"d": (b"P", START, b"xy")}
    assert list(committed_records(stored, 105, DecidedLocks([decided(commit_ts)]))) == [
        (versioned_key(key, 105), write_record(*each)) for key, each in records.items() if is_seen
    ]


def test_a_read_of_the_latest_version_takes_secondary_locks_only():
    asked = []
    decider = SimpleNamespace(decide=lambda key, _: asked.append(key))
    stored = ((data_key(key), lock()) for key in (b"p", b"s"))
    assert (list(committed_records(stored, MAX_TS, decider)), asked) == ([], [b"s"])


def test_a_lock_without_a_value_cannot_become_a_write_record():
    with pytest.raises(CorruptionError, match="neither a Put nor a Delete"):
        lock_resolution._write_record(Lock(ord("L"), b"p", START, 0))


def test_committed_locks_are_merged_into_the_scan_in_batches(monkeypatch):
    monkeypatch.setattr(lock_resolution, "_TAKEN", 3)
    merged = WithDecided(scan_of([(b"a", b"9"), (b"c", b"7")]), [(b"b", b"8"), (b"d", b"6")])
    assert [[each.tolist() for each in batch] for batch in iter(merged.take, None)] == [
        [[b"a", b"b", b"c"], [b"9", b"8", b"7"]],
        [[b"d"], [b"6"]],
    ]


@pytest.mark.parametrize(
    ("primary", "is_pushed"),
    [
        (lock(min_commit_ts=106), True),
        (lock(min_commit_ts=105), False),
        (lock(b"S", min_commit_ts=106), False),
        (lock(start_ts=7, min_commit_ts=106), False),
    ],
    ids=["pushed", "at the end", "pessimistic", "other transaction"],
)
def test_only_a_pushed_primary_lock_is_bypassed(primary, is_pushed):
    stores = [Store(), Store(locks={b"p": primary})]
    assert is_pushed_past(LOCK, 105, stores) is is_pushed
    bypass = Bypass(105, [3], lambda: stores)
    assert (bypass.learn(LOCK), bypass.known) == (is_pushed, {3, START} if is_pushed else {3})
