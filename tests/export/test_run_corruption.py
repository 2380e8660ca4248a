"""Tests that corrupt rows and store files are reported, and do not affect other data."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from examples.tikv_store import TikvStore
from tests.export.exported import export, tables_in
from tests.export.shop import Shop
from tests.support.soak import some
from tests.support.source.sst_files import sst_files
from tests.tidb.made import MadeTidb, number, partitioned, row_key
from tests.tidb.stores import START_TS


@pytest.fixture(scope="module")
def hurt(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a store with three corrupt rows among valid rows."""
    path = tmp_path_factory.mktemp("hurt") / "store"
    with TikvStore(path) as store:
        tidb = MadeTidb(store, START_TS)
        with store.batched():
            tidb.create_database("shop")
            orders = tidb.create_table("shop", "orders")["id"]
            for handle in range(40):
                tidb.insert(orders, handle, b"%d" % handle)
            tidb.put(row_key(orders, number(7)), b"\x80no row")
            tidb.put(row_key(orders, number(-9)), b"")
            parts = [tidb.new_id(), tidb.new_id()]
            tidb.create_table("shop", "parted", partition=partitioned(parts))
            tidb.put(row_key(parts[0], number(-1)), b"\x80\0\1")
        store.set_regions([(2, b"", b"", 5)])
    return path


@pytest.mark.parametrize("kind", some("parquet", soak=("csv",)))
def test_a_corrupt_row_is_reported_by_its_key(hurt: Path, tmp_path: Path, kind: str) -> None:
    outcome = export(tmp_path / "out", "--db", hurt, "--format", kind, code=3)
    assert "row shop.orders_r-9: " in outcome.stderr
    assert "To get the readable data, run: bkctl export" in outcome.stderr
    done = export(tmp_path / "rest", "--db", hurt, "--format", kind, "--skip-damaged", code=8)
    rows = tables_in(tmp_path / "rest")["shop", "orders"]
    assert {row[0] for row in rows} == {b"%d" % each for each in range(40) if each != 7}
    listed = (tmp_path / "rest" / "damaged-rows.txt").read_text().splitlines()
    names = [line.split(": ")[0] for line in listed]
    assert names == ["shop.orders_r-9", "shop.orders_r7", "shop.parted/P0_r-1"]
    assert f"left out: {listed[0]}\n" in done.stdout


@pytest.mark.thorough
def test_a_corrupt_store_file_affects_only_its_own_keys(shop: Shop, tmp_path: Path) -> None:
    store = tmp_path / "store"
    shutil.copytree(shop.path, store)
    with TikvStore(store) as opened:
        opened.compact()
    (file,) = sst_files(store, "write")
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)
    at = "--db", store, "--at", shop.second
    assert (
        "To get the readable data, run: bkctl export" in export(tmp_path / "a", *at, code=3).stderr
    )
    done = export(tmp_path / "b", *at, "--skip-damaged", "--json", code=8).document
    assert file.name in done["damaged_rows"][0]
    found, there = tables_in(tmp_path / "b"), shop.tables(shop.second)
    rows = {(name, row) for name, own in found.items() for row in own if name != ("tikv", "pairs")}
    assert rows < {(name, row) for name, own in there.items() for row in own}
