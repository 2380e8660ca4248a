"""A small store with a history of row changes and DDL."""

import copy
from types import SimpleNamespace

import pytest

from tests.tidb.made import column, name_of, number, partitioned, row_key, row_v2
from tests.tidb.stores import opened

HOSTILE = "it's \\ 100%s\n-- é"


@pytest.fixture(scope="session")
def shop(tmp_path_factory):
    """Return the store's options, the time before the changes, and the ID of each transaction."""
    path = tmp_path_factory.mktemp("history") / "store"
    store, tidb = opened(path)
    ids = {}

    def commit(name, table, rows):
        tidb.ts += 10
        keys = {row_key(table["id"], number(handle)): row for handle, row in rows.items()}
        for key, row in keys.items():
            if row is None:
                store.must_prewrite_delete(key, next(iter(keys)), tidb.ts)
            else:
                store.must_prewrite_put(key, row_v2(row), next(iter(keys)), tidb.ts)
        for key in keys:
            store.must_commit(key, tidb.ts, tidb.ts + 1)
        ids[name] = tidb.ts

    def alter(table, **changes):
        changed = copy.deepcopy(table) | changes
        tidb.write_table("shop", changed)
        return changed

    with store:
        store.set_regions([(2, b"", b"", 3)])
        tidb.create_database("shop")
        orders, gone, converted = (tidb.create_table("shop", n) for n in ("orders", "gone", "conv"))
        commit("load", orders, {n: {2: HOSTILE.encode()} for n in range(1, 31)})
        start = tidb.mark()
        commit("insert", orders, {31: {2: b"new"}})
        commit("accident", orders, {n: {2: b"bad"} for n in range(1, 31)})
        commit("same column", orders, {1: {2: b"fixed"}})
        commit("delete", orders, {2: None})
        orders = alter(orders, cols=[*orders["cols"], column(3, "extra") | {"offset": 2}])
        commit("other column", orders, {3: {2: b"bad", 3: b"\xff"}})
        alter(orders, name=name_of("renamed"))
        commit("dropped", gone, {1: {2: b"x"}})
        tidb.drop_table("shop", "gone")
        commit("converted", converted, {1: {2: b"x"}})
        first, second = converted["cols"]
        alter(converted, cols=[first, second | {"id": 3}])
        end = tidb.mark()
        partitions = {"partition": partitioned([900])}
        parted = tidb.create_table("shop", "parted", **partitions)
        commit("parted", {"id": 900}, {1: {2: b"x"}})
        before_reorganize = tidb.mark()
        commit("backfill", {"id": 901}, {1: {2: b"x"}})
        alter(parted, partition=partitioned([901]))
        reorganize = before_reorganize, tidb.mark()
        added = tidb.create_table("shop", "added")
        commit("two rows", added, {1: {2: b"x"}, 2: {2: b"y"}})
        commit("move", added, {1: None, 11: {2: b"x"}})
        commit("after move", added, {11: None})
        late = tidb.create_table("shop", "late")
        commit("before a conversion", late, {1: {2: b"x"}})
        for id in (3, 4):
            alter(late, cols=[*late["cols"], column(id, "extra") | {"offset": 2}])
        del ids["backfill"]
    name = orders["cols"][1]["name"]["O"]
    return SimpleNamespace(
        db=("--db", path), start=start, end=end, reorganize=reorganize, ids=ids, column=name
    )
