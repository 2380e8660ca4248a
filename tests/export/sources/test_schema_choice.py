"""Rows are exported with the schemas of another source, or by table ID without any."""

from __future__ import annotations

import struct
from pathlib import Path

import pytest

from bkctl.errors import UsageError
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.schemas import BorrowedSchemas, Schemas
from bkctl.export.sources.schema_choice import choose_schemas
from bkctl.storage.url import StorageSpec
from examples.tikv_store import TikvStore
from tests.export.exported import export, tables_in
from tests.export.shop import Shop
from tests.support.export.store_data import PAIRS, REGIONS
from tests.tidb.made import MadeTidb, index_key, meta_key, number, row_key, row_v1, row_v2
from tests.tidb.stores import START_TS

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

BY_ID = "tables_by_id"


def store_of(path: Path, pairs: dict[bytes, bytes]) -> Path:
    with TikvStore(path) as store:
        with store.batched():
            for key, value in pairs.items():
                store.must_prewrite_put(key, value, key, 10)
                store.must_commit(key, 10, 11)
        store.set_regions(REGIONS)
    return path


@pytest.mark.parametrize("file_format", ["csv", "parquet", "sql"])
def test_rows_without_schemas_keep_what_they_store(tmp_path: Path, file_format: str) -> None:
    double = b"\x05" + struct.pack(">d", -1.5)  # 1.5 in its sortable form
    typed = b"\x08\x02\x08\x05" + b"\x08\x04" + double + b"\x08\x06\x06\x03\x01\x8c\x05"
    pairs = {
        row_key(70, number(-1)): row_v2({1: b"\x07", 2: None}),
        row_key(70, number(2)): row_v2({3: b"x" * 300}),
        row_key(71, number(1)): typed + b"\x08\x08\x0a\x04\x01",
        row_key(72, b"clustered"): row_v1({1: b"old"}),
        row_key(72, b"clusteree"): row_v2({1: b"new"}),
        row_key(72, b"clusterf"): b"not a row",
        index_key(70, 1, b"i"): b"0",
        b"zebra": b"other",
    }
    out, store = tmp_path / "out", store_of(tmp_path / "store", pairs)
    export(out, "--db", store, "--skip-damaged", "--format", file_format, code=8)
    assert "the schema of table tables_by_id.t70" in (out / "damaged-rows.txt").read_text()
    assert "`c1_string` longblob" in (out / f"{BY_ID}.t72-schema.sql").read_text()
    if file_format == "sql":
        assert b"(1,-3,1.5" in next(out.glob(f"{BY_ID}.t71.*.sql")).read_bytes()
        return
    found = tables_in(out)
    assert found[BY_ID, "t70"] == [
        (b"-1", b"\x07", None, None, b"c3"),
        (b"2", None, None, b"x" * 300, b"c1 c2"),
    ]
    assert found[BY_ID, "t71"] == [(b"1", b"-3", b"1.5", b"12.5", b"true", b"")]
    assert [row[:3] for row in found[BY_ID, "t72"]] == [
        (b"clustered", None, b"old"),
        (b"clusteree", b"new", None),
    ]
    assert {row[1] for row in found[PAIRS]} == {b"not a row", b"0", b"other"}


def test_schemas_come_from_a_store_or_backup(shop: Shop, chain: Path, tmp_path: Path) -> None:
    pairs = shop.tidb.at(shop.second).pairs
    rows = {key: value for key, value in pairs.items() if key.startswith(b"t\x80")}
    store = store_of(tmp_path / "store", rows)
    borrowed = "--schemas-from", shop.path, "--filter", "shop.*"
    done = export(tmp_path / "a", "--db", store, *borrowed, code=8)
    assert "changes of TiDB's schemas" in (tmp_path / "a/damaged-rows.txt").read_text()
    assert "If a table was altered" in done.stderr
    expected = shop.tables(shop.second)
    assert tables_in(tmp_path / "a")["shop", "orders"] == expected["shop", "orders"]
    # A table that was created after the backup must not be dropped silently.
    store = store_of(tmp_path / "later", rows | {row_key(9000, number(1)): row_v2({1: b"a"})})
    older = "--schemas-from", chain, "--schemas-backup", "full"
    export(tmp_path / "b", "--db", store, *older, code=8)
    found = tables_in(tmp_path / "b")
    assert found[BY_ID, "t9000"] == [(b"1", b"a", b"")]
    assert len(found["shop", "orders"]) == len(expected["shop", "orders"])
    missing = export(tmp_path / "c", "--db", store, "--schemas-from", store, code=2)
    assert "it has no TiDB schemas" in missing.stderr


def test_schemas_of_another_cluster_are_refused() -> None:
    borrowed = BorrowedSchemas(Schemas(), "there", 7, 1)
    request = ExportRequest(StorageSpec("local", path="out"), borrowed=borrowed)
    with pytest.raises(UsageError, match="its cluster ID is 7, but the data is from cluster 8"):
        choose_schemas(request, Schemas, 8, 1)
    assert choose_schemas(request, Schemas, 7, 1).notes == ()
    assert "cannot check" in choose_schemas(request, Schemas, 0, 1).notes[0]


def test_locked_schemas_are_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        orders = tidb.create_table("shop", "orders")["id"]
        tidb.insert(orders, 1, b"first")
        key = meta_key(b"DBs", b"DB:99")
        store.must_prewrite_put(key, b"{}", key, tidb.mark())
        store.set_regions(REGIONS)
    monkeypatch.setattr("bkctl.store.datadir.layout.is_in_use", lambda path: True)
    at = "--db", tmp_path / "store"
    assert "--schemas-from" in export(tmp_path / "out", *at, code=4).stderr
    done = export(tmp_path / "out", *at, "--skip-damaged", code=8)
    assert "left out: the keys with the prefix 'm'" in done.stdout
    assert len(tables_in(tmp_path / "out")[BY_ID, f"t{orders}"]) == 1
