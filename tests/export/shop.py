"""Builds a small store with both kinds of data that an export handles: tables and non-TiDB keys."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from examples.tikv_store import TikvStore
from tests.export.exported import Row, Tables, tables_at
from tests.tidb.made import Json, MadeTidb, column, name_of, number, partitioned, row_key
from tests.tidb.stores import START_TS

OTHERS = [b"Apple", b"m", b"metrics/long/1", b"t", b"tee_times_r7", b"tee_times_ru", b"zebra"]
"""Keys that are no table's, some of which look a little so."""


class Shop(NamedTuple):
    """A sample store, two timestamps in its history, and the fake TiDB that wrote it."""

    path: Path
    first: int
    second: int
    tidb: MadeTidb

    def tables(self, ts: int) -> Tables:
        """The rows of all tables but TiDB's own."""
        return tables_at(self.tidb.at(ts))

    def others(self, ts: int) -> list[Row]:
        """Return the key-value pairs outside any table as of `ts`, with keys in hexadecimal."""
        pairs = self.tidb.at(ts).pairs
        return [(key.hex().upper().encode(), pairs[key]) for key in OTHERS]


def make_shop(path: Path) -> Shop:
    """Write the sample store, whose rows and tables change between its two timestamps."""
    with TikvStore(path) as store:
        tidb = MadeTidb(store, START_TS)
        with store.batched():
            _open(tidb)
        first = tidb.mark()
        with store.batched():
            _change(tidb)
        second = tidb.mark()
        orders = tidb.now.tables["shop", "orders"]["id"]
        bounds = [b"", b"m", row_key(orders, number(50)), row_key(orders, number(200)), b"u", b""]
        regions = [(2 + 4 * place, *bounds[place : place + 2], 5) for place in range(5)]
        store.set_regions(regions)  # type: ignore[arg-type]
    return Shop(path, first, second, tidb)


def _open(tidb: MadeTidb) -> None:
    for name in ("shop", "a.b", "a", "empty"):
        tidb.create_database(name)
    orders = tidb.create_table("shop", "orders")["id"]
    for handle in range(300):
        tidb.insert(orders, handle, b"order %d" % handle)
    for database, name in (("a.b", "c"), ("a", "b.c")):
        tidb.insert(tidb.create_table(database, name)["id"], 1, database.encode())
    ids = [tidb.new_id(), tidb.new_id()]
    tidb.create_table("shop", "parted", partition=partitioned(ids))
    for place, each in enumerate(ids):
        tidb.insert(each, place - 1, b"of %d" % each)
    tidb.create_table("shop", "going")
    tidb.create_table("shop", "seen", view=_VIEW, cols=[column(1, "id", 0, 8)])
    numbers = tidb.create_table("shop", "numbers", sequence=_SEQUENCE, cols=None)
    tidb.count("shop", "SID", numbers["id"], 41)
    for key in OTHERS:
        tidb.put(key, b"of others")


def _change(tidb: MadeTidb) -> None:
    orders = tidb.now.tables["shop", "orders"]["id"]
    for handle in range(0, 300, 3):
        tidb.put(row_key(orders, number(handle)), None)
    for handle in range(299, 310):
        tidb.insert(orders, handle, b"changed")
    tidb.drop_table("shop", "going")
    tidb.insert(tidb.create_table("shop", "came")["id"], 5, b"new")
    tidb.put(OTHERS[0], b"changed")


_VIEW: Json = {
    "view_algorithm": 0,
    "view_definer": {"Username": "root", "Hostname": "%"},
    "view_security": 0,
    "view_select": "SELECT `id` AS `id` FROM `shop`.`orders`",
    "view_checkoption": 1,
    "view_cols": [name_of("id")],
}
_SEQUENCE: Json = {
    "sequence_start": 1,
    "sequence_cache": True,
    "sequence_cycle": False,
    "sequence_min_value": 1,
    "sequence_max_value": 1000,
    "sequence_increment": 1,
    "sequence_cache_value": 10,
    "sequence_comment": "",
}
