"""The uncertain keys of a partial backup stay uncertain when the backup is read."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.tikv_store import TikvStore
from tests.export.exported import QUIET, export, tables_in
from tests.support.console import bkctl
from tests.support.export.store_data import REGIONS
from tests.tidb.made import MadeTidb
from tests.tidb.stores import START_TS

pytestmark = pytest.mark.thorough


def test_uncertain_keys_are_reported(tmp_path: Path) -> None:
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        tidb.insert(tidb.create_table("shop", "orders")["id"], 1, b"first")
        end_ts = tidb.mark()
        store.set_regions(REGIONS)
    db, storage = ("--db", tmp_path / "store"), ("--storage", tmp_path / "repo")
    early = "--end-ts", end_ts, "--gc-safe-point", end_ts + 1, "--skip-damaged"
    assert bkctl("backup", *db, *storage, *early, "--name", "a", "--jobs", 1, *QUIET).code == 8

    scanned = bkctl("scan", "a-partial", *storage)
    assert (scanned.code, "uncertain keys" in scanned.stderr) == (8, True)

    got = bkctl("get", "shop.orders_r1", "a-partial", *storage)
    assert "the key is uncertain" in got.stderr

    out, only = tmp_path / "out", ("--filter", "shop.*", "--jobs", 1)
    export(out, "a-partial", *storage, *only, code=8)
    assert len(tables_in(out)["shop", "orders"]) == 1
    listed = (out / "damaged-rows.txt").read_text()
    assert "table shop.orders: uncertain keys" in listed
    assert "some of TiDB's schemas" in listed

    borrowed = "--schemas-from", tmp_path / "repo", "--schemas-backup", "a-partial"
    done = export(tmp_path / "borrowed", *db, *borrowed, *only, code=8)
    assert "some of TiDB's schemas" in done.stdout
