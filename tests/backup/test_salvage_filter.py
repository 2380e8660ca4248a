"""Test that `--skip-damaged` saves selected tables of a corrupt store."""

from __future__ import annotations

from random import Random

import pytest

from tests.support.console import bkctl
from tests.support.system.sst_files import sst_files
from tests.tidb.made import MadeTidb, meta_key
from tests.tidb.stores import START_TS, opened, pairs_of

pytestmark = pytest.mark.usefixtures("one_process")


def test_only_losses_in_the_selected_table_make_the_backup_partial(tmp_path):
    store, _ = opened(tmp_path / "store")
    with store, store.batched():
        store.set_regions([(2, b"", b"", 3)])
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        tables = {name: tidb.create_table("shop", name)["id"] for name in ("orders", "logs")}
        for handle in range(5):
            tidb.insert(tables["orders"], handle, b"order")
        for handle in range(300):
            tidb.insert(tables["logs"], handle, Random(handle).randbytes(1000))
    (path,) = sst_files(next((tmp_path / "store").rglob("CURRENT")).parent, "default")
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)

    def backup(name, *selection):
        options = "--db", tmp_path / "store", "--storage", tmp_path / "to", "--name", name
        return bkctl("backup", *options, "--skip-damaged", "--jobs", 1, "--json", *selection)

    intact = backup("orders", "--filter", "shop.orders")
    assert intact.code == 0, intact.stderr
    assert (
        sum(
            b"order" in value and key[:1] == b"t"
            for key, value in pairs_of(tmp_path / "to", "orders")
        )
        == 5
    )
    for selection in (("--filter", "shop.logs"), ("--start-key", "shop.logs")):
        damaged = backup(selection[0].strip("-"), *selection)
        assert (damaged.code, bool(damaged.document["lost"])) == (8, True), damaged.stderr


def test_a_table_whose_definition_is_omitted_is_not_skipped_silently(tmp_path):
    store, _ = opened(tmp_path / "store")
    with store, store.batched():
        tidb = MadeTidb(store, START_TS)
        tidb.create_database("shop")
        tidb.create_table("shop", "orders")
        logs = tidb.create_table("shop", "logs")["id"]
        key = meta_key(b"DB:%d" % tidb.now.databases["shop"]["id"], b"Table:%d" % logs)
        store.must_prewrite_put(key, b"{}", b"primary on another store", tidb.ts + 10)
        store.set_regions([(2, b"", b"p", 3), (4, b"q", b"", 5)])
    options = "--db", tmp_path / "store", "--storage", tmp_path / "to", "--filter", "shop.*"
    done = bkctl("backup", *options, "--skip-damaged", "--allow-gaps", "--jobs", 1)
    assert done.code == 8, done.stderr
    assert "some of TiDB's schemas were left out" in done.stderr
