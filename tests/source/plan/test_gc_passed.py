"""A time that GC has passed gives a partial result, on which nothing builds."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.tikv_store import TikvStore
from tests.export.exported import QUIET, export, tables_in
from tests.support.console import bkctl
from tests.support.export.store_data import REGIONS
from tests.support.fake_cluster.cluster import Cluster
from tests.support.restore.as_new import put_back, write
from tests.tidb.made import MadeTidb, number, row_key, row_v1
from tests.tidb.stores import START_TS

pytestmark = pytest.mark.thorough


def test_versions_that_remain_before_the_gc_safe_point_are_exported(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        orders = tidb.create_table("shop", "orders")["id"]
        tidb.insert(orders, 1, b"deleted later")
        before = tidb.mark()
        tidb.put(row_key(orders, number(1)), None)
        point = row_v1({1: b"tikv_gc_safe_point", 2: b"20260101-00:00:00 +0000", 3: None})
        tidb.put(row_key(20, number(9)), point)
        store.set_regions(REGIONS)
    out, at = tmp_path / "out", ("--db", tmp_path / "store", "--at", before)
    assert "--skip-damaged" in export(out, *at, code=2).stderr
    export(out, *at, "--skip-damaged", code=8)
    assert len(tables_in(out)["shop", "orders"]) == 1
    assert "the GC safe point is later" in (out / "damaged-rows.txt").read_text()


@pytest.mark.parametrize("kind", ["uncertain", "lost"])
def test_nothing_builds_on_a_partial_backup(tmp_path: Path, kind: str) -> None:
    with TikvStore(tmp_path / "rescued") as store:
        for key, ts in ((b"a", START_TS), (b"b", START_TS), (b"b", START_TS + 20)):
            store.must_prewrite_put(key, b"%d" % ts, key, ts)
            store.must_commit(key, ts, ts + 1)
        store.collect_garbage(b"b", START_TS + 30)
        if kind == "lost":
            store.write_record(b"d", START_TS + 1, b"P\x01")  # Its value is missing.
        store.set_regions(REGIONS)
    at = "--db", tmp_path / "rescued", "--storage", tmp_path / "r", "--jobs", 1, *QUIET
    early: tuple[object, ...] = "--end-ts", START_TS + 10
    if kind == "uncertain":
        early += "--gc-safe-point", START_TS + 30
        refused = bkctl("backup", *at, *early)
        assert (refused.code, "--skip-damaged" in refused.stderr) == (2, True)
    taken = bkctl("backup", *at, *early, "--skip-damaged", "--name", "old", "--json")
    assert (taken.code, taken.document["name"]) == (8, "old-partial"), taken.stderr
    assert taken.document[kind]
    if kind == "uncertain":
        following = bkctl("backup", *at, "--incremental", "--name", "next", "--json")
        assert following.document["start_ts"] == 0
    with Cluster(tmp_path, stores=1, bounds=[b"b"]) as cluster:
        write(cluster, {b"b": b"collected", b"d": b"lost"})
        before = cluster.contents()
        for more in ((), ("--allow-gaps",)):
            refused = put_back(cluster, "old-partial", *more)
            assert (refused.code, "is partial" in refused.stderr) == (2, True), refused.stderr
        assert cluster.contents() == before
