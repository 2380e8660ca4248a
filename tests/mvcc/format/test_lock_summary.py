"""Test that lists of resolved locks stay short, and still name every transaction's outcome."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bkctl.mvcc.format.lock import DecidedLock
from bkctl.mvcc.format.lock_summary import MOST_LISTED, LockCounts, LocksByKey, summarize_locks
from examples.tikv_store import TikvStore
from tests.support.console import bkctl


def locks(count: int, start_ts: int) -> list[DecidedLock]:
    return [DecidedLock(b"k%04d" % n, b"p", start_ts, start_ts + 1) for n in range(count)]


def test_only_large_transactions_are_summarized() -> None:
    small = locks(MOST_LISTED, 10)
    summary = DecidedLock(b"k0000", b"p", 20, 21, count=1000, last_key=b"k0999")
    found = summarize_locks([*reversed(locks(1000, 20)), *small])
    assert found == [summary, *small]
    assert summarize_locks(found) == found
    by_key = LocksByKey(found)
    assert by_key.within(b"k0031", b"k0500") == (summary, small[-1])
    assert by_key.within(b"k0999", b"") == (summary,)
    assert by_key.within(b"", b"k0000") == by_key.within(b"k0999\0", b"") == ()


def test_locks_that_are_spread_over_many_ranges_are_summarized() -> None:
    counts, every = LockCounts(), locks(1000, 10)
    ranges = [summarize_locks(every[at : at + 20], counts) for at in range(0, 1000, 20)]
    assert list(map(len, ranges)) == [20] + [1] * 49
    assert summarize_locks(lock for each in ranges for lock in each) == summarize_locks(every)


@pytest.mark.thorough
def test_a_backup_with_a_large_transaction_is_resumed_and_verified(tmp_path: Path) -> None:
    keys = [b"k%04d" % number for number in range(600)]
    with TikvStore(tmp_path / "store") as store:
        bounds = [b"", *keys[100::100], b"x", b""]
        store.set_regions([(n + 2, *bounds[n : n + 2], 5) for n in range(len(bounds) - 1)])
        with store.batched():
            for key in keys:
                store.must_prewrite_put(key, key, keys[0], 30)
        store.must_commit(keys[0], 30, 31)
        store.must_prewrite_put(b"z", b"v", b"z", 40)
    source = ("--db", store.path, "--region-map", "store", "--storage", tmp_path / "r")
    backup = ("backup", *source, "--name", "b", "--end-ts", 100, "--jobs", 1, "--batch-size", 1)
    assert bkctl(*backup).code == 4
    with TikvStore(store.path) as store:
        store.must_rollback(b"z", 40)
    done = bkctl(*backup, "--resume")
    assert (done.code, "599 locks resolved" in done.stdout) == (0, True), done.stderr
    (entry,) = json.loads((tmp_path / "r/b/report.json").read_bytes())["decided_locks"]
    assert (entry["count"], entry["commit_ts"]) == (599, 31)
    assert [bytes.fromhex(entry[name]) for name in ("key", "last_key")] == [keys[1], keys[-1]]
    compared = bkctl("verify", *source[2:], "--against", store.path, "--level", "deep")
    assert compared.code == 0, compared.stderr
