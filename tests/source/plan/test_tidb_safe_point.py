"""Test reading the GC safe point from TiDB's table mysql.tidb."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.codec.tso import parse_timestamp
from bkctl.errors import CorruptionError, StoreReadError, UnsupportedStoreError
from bkctl.raft.replayed_store import RaftSource
from bkctl.raft.stores import Stores
from bkctl.source.plan import tidb_safe_point
from bkctl.source.plan.tidb_safe_point import latest_pairs, parse_time, stored_safe_point
from bkctl.store.open_store import Source, SourceOptions
from examples.tikv_store import TikvStore
from tests.source.replicas.clusters import records_of
from tests.store.titan.titan_store import TitanStore
from tests.tidb.made import MadeTidb, number, row_key, row_v1
from tests.tidb.stores import START_TS


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("20260930-10:08:15.042 +0000", "2026-09-30T10:08:15.042Z"),
        ("20260930-12:08:15.5 +0200", "2026-09-30T10:08:15.500Z"),
        # What was cut off may have been the last moment of the second.
        ("20260930-10:08:15 +0000", "2026-09-30T10:08:15.999Z"),
        ("20260930-10:08:15 +0000 UTC", "2026-09-30T10:08:15.999Z"),
        ("soon", None),
    ],
)
def test_parse_time(text: str, moment: str | None) -> None:
    assert parse_time(text) == (None if moment is None else parse_timestamp(moment))


def test_latest_safe_point_of_several_stores_is_used(tmp_path: Path) -> None:
    """Some have died before the others."""
    for day in ("04", "06", "05"):
        with TikvStore(tmp_path / day) as store:
            tidb = MadeTidb(store, START_TS)
            point = {1: b"tikv_gc_safe_point", 2: f"202601{day}-00:00:00.000 +0000".encode()}
            tidb.put(row_key(20, number(9)), row_v1({**point, 3: None}))
    sources = [Source(SourceOptions(path)) for path in sorted(tmp_path.iterdir())]
    try:
        told = stored_safe_point(Stores(sources, None, allow_minority=False))
    finally:
        for source in sources:
            source.close()
    assert told == parse_timestamp("2026-01-06T00:00:00Z")


def test_a_transient_read_error_does_not_hide_the_safe_point(tmp_path, monkeypatch):
    with TikvStore(tmp_path / "store") as store:
        point = {1: b"tikv_gc_safe_point", 2: b"20260106-00:00:00.000 +0000", 3: None}
        MadeTidb(store, START_TS).put(row_key(20, number(9)), row_v1(point))
    read, errors = tidb_safe_point._read, [StoreReadError("Input/output error")]

    def failing(*args):
        if errors:
            raise errors.pop()
        return read(*args)

    monkeypatch.setattr(tidb_safe_point, "_read", failing)
    with Stores([Source(SourceOptions(tmp_path / "store"))], None, allow_minority=False) as stores:
        with pytest.raises(StoreReadError):
            stored_safe_point(stores)
        assert (stored_safe_point(stores), errors) == (parse_timestamp("2026-01-06T00:00:00Z"), [])


def test_safe_point_is_found_without_the_meta_keys_in_its_store(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "meta") as store:
        MadeTidb(store, START_TS)
    with TikvStore(tmp_path / "rows") as store:
        for handle, (name, day) in enumerate(
            [(b"tikv_gc_safe_point", 6), (b"tikv_gc_last_run_time", 7)]
        ):
            key, row = (
                row_key(20, number(handle + 8)),
                {1: name, 2: b"2026010%d-00:00:00.0 +0000" % day},
            )
            store.must_prewrite_put(key, row_v1(row), key, START_TS)
            store.must_commit(key, START_TS, START_TS + 1)
    meta, rows = (Source(SourceOptions(tmp_path / name)) for name in ("meta", "rows"))
    with Stores([meta, rows], None, allow_minority=False) as both:
        alone = Stores([rows], None, allow_minority=False)
        expected = parse_timestamp("2026-01-06T00:00:00Z")
        assert (stored_safe_point(both), stored_safe_point(alone)) == (expected, expected)


def test_schemas_that_no_reader_supports_hide_neither_the_safe_point_nor_other_replicas(tmp_path):
    point = {1: b"tikv_gc_safe_point", 2: b"20260106-00:00:00.000 +0000", 3: None}
    with TitanStore(tmp_path / "titan") as titan, TikvStore(tmp_path / "plain") as plain:
        for store in titan, plain:
            MadeTidb(store, START_TS).put(row_key(20, number(9)), row_v1(point))
        titan.delete_range("default", b"z0", b"z1")
    unsupported, other = (RaftSource(SourceOptions(tmp_path / e)) for e in ("titan", "plain"))
    with Stores([unsupported, other], None, allow_minority=False) as both:
        alone = Stores([unsupported], None, allow_minority=False)
        assert stored_safe_point(alone) == parse_timestamp("2026-01-06T00:00:00Z")
        with pytest.raises(UnsupportedStoreError, match="range deletions"):
            list(latest_pairs(alone.sources, b"m", b"n"))
        expected = list(latest_pairs([other], b"m", b"n"))
        assert list(latest_pairs(both.sources, b"m", b"n")) == expected


class Replica:
    """A store with one Region, whose records are `records`, or corrupt if that is None."""

    def __init__(self, start, end, records=None):
        self._records = records
        keys = {"start_key": encode(start), "end_key": encode(end)}
        self.replica_statuses = [SimpleNamespace(has_data=True, **keys)]

    def records(self, family, lower, upper):
        if self._records is None:
            raise CorruptionError("a block is corrupt")
        found = sorted(self._records.items())
        return [(key, value) for (own, key), value in found if own == family]


OLD, NEW = records_of(b"key", 10, b"old" * 100), records_of(b"key", 20, b"new" * 100)
WITHOUT_VALUE = {key: value for key, value in NEW.items() if key[0] == "write"}


def test_corrupt_keys_are_not_absent_because_a_store_without_them_is_intact():
    corrupt, elsewhere = Replica(b"a", b"l"), Replica(b"l", b"z", {})
    with pytest.raises(CorruptionError, match="a block is corrupt"):
        list(latest_pairs([corrupt, corrupt, elsewhere], b"k", b"m"))
    found = latest_pairs([corrupt, Replica(b"a", b"l", NEW), elsewhere], b"k", b"m")
    assert list(found) == [(b"key", b"new" * 100)]


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (Replica(b"a", b"z", OLD), b""),
        (Replica(b"a", b"z", NEW), b"new" * 100),
    ],
)
def test_a_lost_value_is_neither_absent_nor_replaced_by_an_older_one(other, expected):
    stores = [Replica(b"a", b"z", OLD | WITHOUT_VALUE), other]
    for order in stores, stores[::-1]:
        assert list(latest_pairs(order, b"k", b"m")) == [(b"key", expected)]


def test_the_remains_of_a_removed_replica_have_no_lost_values():
    assert not list(latest_pairs([Replica(b"x", b"z", WITHOUT_VALUE)], b"k", b"m"))
