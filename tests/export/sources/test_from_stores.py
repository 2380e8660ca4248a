"""Tests exports directly from stores: which data is included, and which requests are refused."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.tikv_store import TikvStore
from tests.export.exported import export, tables_in
from tests.export.shop import Shop
from tests.support.export.store_data import PAIRS, REGIONS
from tests.support.running_store import running
from tests.tidb.made import MadeTidb, number, row_key, row_v1
from tests.tidb.stores import START_TS


def test_system_tables_are_exported_if_the_filter_selects_them(shop: Shop, tmp_path: Path) -> None:
    at = "--db", shop.path, "--at", shop.second
    export(tmp_path / "out", *at, "--filter", "mysql.*")
    assert set(tables_in(tmp_path / "out")) == {("mysql", "tidb")}
    refused = export(tmp_path / "none", *at, "--filter", "nobody.*", code=2)
    assert "--filter nobody.*: no table fits" in refused.stderr


def test_databases_are_exported_even_without_tables(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        MadeTidb(store, START_TS).create_database("lone")
        store.set_regions(REGIONS)
    done = export(tmp_path / "out", "--db", tmp_path / "store")
    assert "the export is empty" in done.stderr
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == [
        "lightning.toml",
        "load.sh",
        "lone-schema-create.sql",
        "metadata",
        "test-schema-create.sql",
    ]


def test_a_table_that_is_being_dropped_is_skipped(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        for name, state in (("there", 5), ("going", 2)):
            tidb.insert(tidb.create_table("shop", name, state=state)["id"], 1, b"row")
        store.set_regions(REGIONS)
    export(tmp_path / "out", "--db", tmp_path / "store")
    assert set(tables_in(tmp_path / "out")) == {("shop", "there")}


def test_export_before_the_gc_safe_point_is_refused(tmp_path: Path) -> None:
    """GC may have removed older versions, and only the safe point reveals that."""
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS)
        before = tidb.mark()
        point = row_v1({1: b"tikv_gc_safe_point", 2: b"20260101-00:00:00 +0000", 3: None})
        tidb.put(row_key(20, number(9)), point)
        store.set_regions(REGIONS)
    refused = export(tmp_path / "out", "--db", tmp_path / "store", "--at", before, code=2)
    assert "the GC safe point is 2026-01-01T00:00:00.999Z" in refused.stderr
    assert "Specify a later --at, or export a backup from that time" in refused.stderr


def test_locks_are_not_resolved_while_the_store_is_running(tmp_path: Path) -> None:
    """A transaction's outcome is certain only once the store has stopped."""
    out, at = tmp_path / "out", ("--db", tmp_path / "store", "--at", 100)
    with TikvStore(tmp_path / "store") as store:
        for key in (b"a", b"b"):
            store.must_prewrite_put(key, key, b"a", 20)
        store.must_commit(b"a", 20, 21)
        store.set_regions(REGIONS)
    with running(tmp_path / "store"):
        assert "key is locked" in export(out, *at, code=4).stderr
    export(out, *at, "--resume")
    assert [row[1] for row in tables_in(out)[PAIRS]] == [b"a", b"b"]


def test_a_rocksdb_without_regions_is_exported_as_rawkv(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        store.put_raw(b"k\xff", b"v")
    assert "out --raw" in export(tmp_path / "out", "--db", tmp_path / "store", code=2).stderr
    at = "--db", tmp_path / "store", "--raw"
    for keys, shown in (("hex", b"6BFF"), ("escaped", b"k\\xff"), ("raw", b"k\xff")):
        export(tmp_path / keys, *at, "--key-format", keys)
        assert tables_in(tmp_path / keys) == {PAIRS: [(shown, b"v")]}


def test_commits_ahead_of_the_local_clock_fail_the_export(tmp_path: Path) -> None:
    """Future commits in a stopped store are reported instead of being silently skipped."""
    ahead = (1 << 62) + 10
    with TikvStore(tmp_path / "store") as store:
        store.must_prewrite_put(b"k", b"v", b"k", ahead)
        store.must_commit(b"k", ahead, ahead + 1)
        store.set_regions(REGIONS)
    outcome = export(tmp_path / "out", "--db", tmp_path / "store", code=1)
    assert f"Export again to another --to with --at {ahead + 1}" in outcome.stderr
    assert not (tmp_path / "out" / "metadata").exists()
    export(tmp_path / "all", "--db", tmp_path / "store", "--at", ahead + 1)
    assert len(tables_in(tmp_path / "all")[PAIRS]) == 1


@pytest.mark.parametrize(
    ("args", "told"),
    [
        ((), "no source to export: specify --storage (such as local:///backups) or --db"),
        (("--db", "a", "--storage", "b"), "--db and --storage cannot be used together"),
        (("--db", "a", "--crypter.method", "aes128-ctr"), "--crypter.method does not apply to"),
        (("--storage", "a", "--raw"), "--raw does not apply to an export from backups (--storage)"),
        (("--storage", "a", "x", "--at", "5"), "NAME and --at cannot be used together"),
        (("--storage", "a", "--time-zone", "Nowhere"), "--time-zone 'Nowhere': unknown time zone"),
        (
            ("--storage", "a", "--compression", "snappy"),
            "--compression snappy requires --format parquet",
        ),
    ],
)
def test_invalid_options_are_refused(tmp_path: Path, args: tuple[str, ...], told: str) -> None:
    assert told in export(tmp_path / "out", *args, code=2).stderr
