"""Test that the end of a lock is found in the WAL of a store that RocksDB is writing."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.mvcc.format.lock import BlockingLock
from bkctl.mvcc.scan.lock_watch import LockQuery, LockWatch
from bkctl.store.datadir.layout import locate
from bkctl.store.datadir.store_tail import mark_store
from bkctl.store.open_store import SourceOptions
from examples.tikv_store import TikvStore

LOCK = BlockingLock(b"key", b"primary", 10)
QUERY = LockQuery(frozenset({LOCK}), 100, decides=True)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[TikvStore]:
    with TikvStore(tmp_path / "store") as store:
        for key in (b"primary", b"key"):
            store.must_prewrite_put(key, b"v" * 300, b"primary", 10)
        yield store


def watch_of(store: TikvStore, read_limit: int | None = None) -> LockWatch:
    options = SourceOptions(store.path, read_limit=read_limit)
    return LockWatch(options, mark_store(locate(store.path), None))


def test_unrelated_writes_end_no_lock(store: TikvStore) -> None:
    watch, rng = watch_of(store), random.Random(1)
    assert not watch.look(QUERY).has_changed
    for ts in range(200, 400, 2):
        # The value mentions the key, and batches end anywhere in the WAL's blocks.
        value = b"zkey\0\0\0\0\0\xfa" * rng.choice((1, 30, 3000, 9000))
        store.must_prewrite_put(b"other", value, b"other", ts)
        store.must_commit(b"other", ts, ts + 1)
        store.write_record(b"primary", 5, b"P\x04")
        news = watch.look(QUERY)
        assert (news.has_changed, news.is_complete, news.ended) == (True, True, frozenset())
    store.must_rollback(b"key", 10)
    assert watch.look(QUERY).ended == {LOCK}
    assert not watch.look(QUERY).has_changed


@pytest.mark.parametrize("decides", [True, False])
@pytest.mark.parametrize("commits", [True, False])
def test_the_primary_key_counts_if_the_reader_looks_it_up(
    store: TikvStore, decides: bool, commits: bool
) -> None:
    watch = watch_of(store)
    if commits:
        store.must_commit(b"primary", 10, 20)
    else:
        store.must_rollback(b"primary", 10)
    assert bool(watch.look(replace(QUERY, decides=decides)).ended) is decides


def test_a_record_that_is_being_written_is_read_once_it_is_whole(store: TikvStore) -> None:
    watch = watch_of(store)
    store.must_commit(b"key", 10, 20)
    (wal,) = store.path.glob("*.log")
    whole = wal.read_bytes()
    wal.write_bytes(whole[:-3])
    news = watch.look(QUERY)
    assert (news.is_complete, news.ended) == (True, frozenset())
    wal.write_bytes(whole)
    assert watch.look(QUERY).ended == {LOCK}


def test_missed_records_are_admitted(store: TikvStore) -> None:
    watch = watch_of(store, read_limit=1000)
    store.must_prewrite_put(b"other", bytes(1 << 20), b"other", 200)
    assert not watch.look(QUERY).is_complete
    store.must_commit(b"other", 200, 201)
    store.flush()
    assert not watch.look(QUERY).is_complete
    store.must_commit(b"key", 10, 20)
    assert watch.look(QUERY).ended == {LOCK}
