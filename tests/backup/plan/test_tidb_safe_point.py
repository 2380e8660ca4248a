"""Test reading the GC safe point from TiDB's table mysql.tidb."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.backup.plan.tidb_safe_point import parse_time, stored_safe_point
from bkctl.cluster.stores import Stores
from bkctl.codec.tso import parse_timestamp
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
