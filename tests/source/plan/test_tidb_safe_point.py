"""Test reading the GC safe point from TiDB's table mysql.tidb."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.codec.tso import parse_timestamp
from bkctl.errors import StoreReadError
from bkctl.raft.stores import Stores
from bkctl.source.plan import tidb_safe_point
from bkctl.source.plan.tidb_safe_point import parse_time, stored_safe_point
from bkctl.store.open_store import Source, SourceOptions
from examples.tikv_store import TikvStore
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
