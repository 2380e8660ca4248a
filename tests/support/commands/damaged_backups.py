"""Partial and damaged backups of TiDB tables."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.inline_execution import inline
from tests.support.partial_backups import make_partial, pairs_in
from tests.support.take_backup import backup, files_of
from tests.tidb.made import Json, column, index, number, row_key, row_v2
from tests.tidb.stores import opened


class Made(NamedTuple):
    """A repository with the backups `old` and `new`, their pairs, and the tables of `new`."""

    repository: Path
    old: dict[bytes, bytes]
    new: dict[bytes, bytes]
    tables: dict[str, Json]
    database_id: int

    def rows(self, table: str, first: int, stop: int) -> tuple[bytes, bytes]:
        table_id = self.tables[table]["id"]
        return row_key(table_id, number(first)), row_key(table_id, number(stop))

    def copy_with_orders(self, folder: Path) -> Path:
        """Copy the repository, and return the file of `new` that has the rows of `orders`."""
        shutil.copytree(self.repository, folder)
        key = self.rows("orders", 0, 1)[0]
        (file,) = (each for each in files_of(folder, "new") if each.start_key <= key < each.end_key)
        return folder / "new" / file.name

    def partial(self, folder: Path, *lost: tuple[bytes, bytes], **more) -> tuple[object, ...]:
        make_partial(self.repository, "new", folder / "rescued" / "p", lost, **more)
        return "p", "--storage", folder / "rescued"


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Made:
    """Between the backups, `orders` is updated, `emptied` is truncated, and `retyped` altered.

    `growing` has an index that is being added, and `odd` one with a line break in its name.
    """
    folder = tmp_path_factory.mktemp("tables")
    store, tidb = opened(folder / "store")

    def create(name: str) -> Json:
        table = tidb.create_table("shop", name, index_info=[index(1, "iv")])
        for handle in range(10):
            tidb.insert(table["id"], handle, b"v%d" % handle, (1,))
        return table

    with store:
        tidb.create_database("shop")
        tables = {name: create(name) for name in ("orders", "emptied", "retyped")}
        growing = index(1, "iv") | {"state": 3}
        others = {
            name: tidb.create_table("shop", name, index_info=[each])
            for name, each in (("growing", growing), ("odd", index(1, "i\nv")))
        }
        for table in others.values():
            tidb.insert(table["id"], 1, b"v", (1,))
        tidb.put(b"zz", b"not of TiDB")
        old_ts = tidb.mark()
        tidb.put(row_key(tables["orders"]["id"], number(4)), row_v2({2: b"v4", 3: b"later"}))
        tidb.drop_table("shop", "emptied")
        tables["emptied"] = create("emptied")
        cols = [tables["retyped"]["cols"][0], column(7, "v") | {"offset": 1}]
        tidb.write_table("shop", tables["retyped"] | {"cols": cols})
        new_ts = tidb.mark()
        store.set_regions([(2, b"", b"", 1)])
        store.write_region_map(folder / "store.regions.json")
    repository = folder / "backups"
    with inline():
        backup(folder / "store", repository, end_ts=old_ts, name="old")
        backup(folder / "store", repository, end_ts=new_ts, name="new")
    pairs = pairs_in(repository, "old"), pairs_in(repository, "new")
    return Made(repository, *pairs, tables | others, tidb.now.databases["shop"]["id"])
